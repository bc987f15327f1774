"""Each remedy that a message offers is taken from its text and applied, and then gives the plain program's result.

A program is the source of a task. A remedy is code within the message: a line for `init`, or a replacement.
"""

from __future__ import annotations

import os
import re
import runpy
import signal
from textwrap import indent

import pytest

import taskgraph as tg
from tests.graph.test_helpers_and_caches import EPOCHS, plain, run
from tests.helpers.program_runs import end_program

PROGRAM = """
import bz2, collections, functools, random
import numpy as np
from scipy.sparse.linalg import splu
import taskgraph as tg
from tests.graph.test_helpers_and_caches import MATRIX, Base, Doubler, Rod, Smoother, rod

class Model:
    def __init__(self):
        self.a, self.solver = MATRIX.copy(), None

    @functools.cached_property
    def codec(self):
        return bz2.BZ2Decompressor()

class Node(Base):
    def setup(self, framework):
        self.state = framework.protect("state", {{}})
{init}

    def advance(self, u):
{epoch}
"""


class Program:
    def __init__(self, folder, init, epoch, template=PROGRAM):
        self.folder, self.init, self.epoch, self.template = folder, init, epoch, template

    def task(self):
        source = self.template.format(init=indent(self.init, " " * 8), epoch=indent(self.epoch, " " * 8))
        path = self.folder / f"program_{len(os.listdir(self.folder))}.py"
        path.write_text(source)
        return runpy.run_path(str(path), run_name="__main__")["Node"]

    def message(self, caplog, **options):
        """Return the error or the warnings of a job."""
        caplog.clear()
        try:
            run(self.task(), **options)
        except tg.UsageError as error:
            return str(error)
        return "\n".join(caplog.messages)

    def with_line(self, line):
        return Program(self.folder, f"{self.init}\n{line}", self.epoch, self.template)

    def replace(self, old, new):
        assert old in self.init + self.epoch + self.template
        return Program(self.folder, *(text.replace(old, new) for text in (self.init, self.epoch, self.template)))

    def assert_mends(self, original, caplog):
        expected = plain(original.task())
        assert self.message(caplog, strict=1) == ""
        assert run(self.task(), strict=1) == run(self.task(), strict=1, rehearse=1) == expected


@pytest.mark.parametrize(
    ("init", "epoch"),
    [
        ("self.x = np.zeros(4)", "self.x += u; return self.x"),
        ("self.x = np.zeros(4)", "self.x = self.x + u; return self.x"),
        ("self.x = 0", "self.x += 1; return u * self.x"),
        ("self.x = [1.0]", "self.x.append(u[0]); return u * sum(self.x)"),
        ("self.x = collections.deque([1.0], 2)", "self.x.append(u[0]); return u * sum(self.x)"),
        ("self.x = {'sum': 0}", "self.x['sum'] += u[1]; return u * self.x['sum']"),
        ("self.x = Smoother()", "return self.x(u)"),
        ("self.x = Smoother().__call__", "return self.x(u)"),
        ("self.x = (np.zeros(4), 2)", "self.x[0][:] += u; return self.x[0]"),
        ("self.x = iter(range(99))", "return u * next(self.x)"),
        ("self.x = None", "if self.x is None: self.x = u.copy()\nreturn u + self.x"),
        ("self.x = None", "if self.x is None: self.x = []\nself.x.append(u[0]); return u * sum(self.x)"),
    ],
)
def test_the_line_that_protects_a_carried_value(tmp_path, caplog, init, epoch):
    original = Program(tmp_path, init, epoch)
    message = original.message(caplog, strict=1)
    mended = original.with_line(re.search(r"In init, write\n +(.*)", message)[1])
    if other_name := re.search(r"and use (\S+) in its place", message):
        mended.epoch = mended.epoch.replace("self.x", other_name[1])
    mended.assert_mends(original, caplog)


@pytest.mark.parametrize(
    ("init", "epoch"),
    [
        ("self.x = []", "self.x.append(u[0]); return u"),
        ("self.x = np.zeros(4)", "self.x += u; return u"),
        ("self.x = Smoother()", "self.x(u); return u"),
        ("self.x = np.zeros(4)", "self.x = self.x + u; return u"),
        ("self.x = 0", "self.x += 1; return u"),
        ("self.x = None", "if self.x is None: self.x = u.copy()\nreturn u + 0 * self.x"),
        ("self.x = None", "first, _ = u[:2].tolist()\nif self.x is None: self.x = [first]\nreturn u + 0 * self.x[0]"),
        ("self.x = Model()", "self.x.solver = (self.x.solver, splu(MATRIX)); return u"),
    ],
)
def test_the_line_that_exempts_a_value_which_does_not_matter(tmp_path, caplog, init, epoch):
    original = Program(tmp_path, init, epoch)
    message = original.message(caplog, strict=1)
    line = re.search(r"write ((self\.\w+ = )?tg\.scratch\(.*?\))(\.| and|;|$)", message)[1]
    mended = original.with_line(line)
    if other_name := re.search(r"and use (\S+) in its place", message[message.index(line) :]):
        mended.epoch = mended.epoch.replace("self.x", other_name[1])
    mended.assert_mends(original, caplog)


@pytest.mark.parametrize(
    ("first", "change"),
    [("[]", "SEEN.append(1)"), ("0", "SEEN += 1"), ("np.zeros(2)", "SEEN = SEEN + 1"), ("([],)", "SEEN[0].append(1)")],
)
def test_the_advice_that_exempts_a_global_variable(tmp_path, caplog, first, change):
    original = Program(tmp_path, "", f"global SEEN\n{change}\nreturn u", f"{PROGRAM}\nSEEN = {first}\n")
    message = original.message(caplog, strict=1)
    if line := re.search(r"write (tg\.scratch\(SEEN\))", message):
        mended = original.replace(f"SEEN = {first}\n", f"SEEN = {first}\n{line[1]}\n")
    else:
        assert message.endswith("keep it in a dict, and pass that to tg.scratch")
        mended = original.replace(f"SEEN = {first}\n", f"SEEN = tg.scratch(dict(value={first}))\n")
        mended = mended.replace(change, change.replace("SEEN", "SEEN['value']"))
    mended.assert_mends(original, caplog)


IN_A_CLOSURE = "(lambda memo: lambda key: memo.setdefault(key, key**2))({})"


@pytest.mark.parametrize(
    ("first", "epoch"),
    [
        ("{}", "if u[1] not in SHARED: SHARED[u[1]] = u[1] ** 2\nreturn u + SHARED[u[1]]"),
        ("dict.fromkeys(range(200), 0)", "return u + SHARED.setdefault(u[1], u[1] ** 2)"),
        ("np.zeros(6)", "SHARED[1:-1] = u\nreturn SHARED[2:] + SHARED[:-2]"),
        ("np.zeros(4)", "np.multiply(u, 2, out=SHARED)\nSHARED[0] += 1\nreturn SHARED"),
        ("np.zeros(4)", "double = Doubler()\ndouble(u, SHARED)\nreturn SHARED"),
        ("[]", "SHARED.clear()\nSHARED.extend(2 * u)\nreturn np.array(SHARED)"),
        (IN_A_CLOSURE, "return u + SHARED(u[1])"),
    ],
)
def test_a_shared_memo_or_work_buffer_is_only_a_question_which_scratch_settles(tmp_path, caplog, first, epoch):
    original = Program(tmp_path, "", epoch, f"{PROGRAM}\nSHARED = {first.replace('{}', 'dict()')}\n")
    message = original.message(caplog, strict=1)
    assert message.startswith("possibly NOT PROTECTED") and "cannot know" in message
    if line := re.search(r"write (tg\.scratch\(SHARED\))", message):
        mended = Program(tmp_path, "", epoch, f"{original.template}{line[1]}\n")
    else:
        mended = original.replace("dict()", re.search(r"pass it to (\S+) where it is made", message)[1] + "(dict())")
    mended.assert_mends(original, caplog)


@pytest.mark.parametrize(
    ("first", "epoch"),
    [
        ("np.zeros(4)", "change = u - SHARED\nSHARED[:] = u\nreturn change"),
        ("np.zeros(4)", "np.add(SHARED, u, out=SHARED)\nreturn SHARED"),
        ("dict(calls=0)", "SHARED['calls'] += 1\nreturn u * SHARED['calls']"),
        ("None", "global SHARED\nif SHARED is None: SHARED = np.zeros(4)\nSHARED += u\nreturn SHARED"),
    ],
)
def test_a_shared_variable_that_carries_a_value_is_no_question(tmp_path, caplog, first, epoch):
    message = Program(tmp_path, "", epoch, f"{PROGRAM}\nSHARED = {first}\n").message(caplog, strict=1)
    assert message.startswith("NOT PROTECTED (strict=True): SHARED is shared")


@pytest.mark.parametrize("module", ["np.random", "random"])
def test_random_streams_for_a_generator_that_each_epoch_may_seed(tmp_path, caplog, module):
    seeded = Program(tmp_path, "", f"{module}.seed(int(100 * abs(u[1])))\nreturn u + {module}.random()")
    message = seeded.message(caplog, strict=1)
    assert message.startswith(f"possibly NOT PROTECTED: {module} is") and "cannot know" in message
    options = {re.search(r"pass (\w+)=True", message)[1]: True, "strict": 1}
    assert seeded.message(caplog, **options) == ""
    assert run(seeded.task(), rehearse=1, **options) == plain(seeded.task())
    only_in_init = Program(tmp_path, "", f"return u + {module}.random()", PROGRAM + "    def __init__(self):\n")
    only_in_init.template += f"        set_seed()\ndef set_seed():\n    {module}.seed(0)\n"
    assert only_in_init.message(caplog, strict=1).startswith(f"NOT PROTECTED (strict=True): {module} is")


def test_the_generator_of_the_task_for_one_without_a_seed(tmp_path, caplog):
    original = Program(tmp_path, "self.x = np.random.default_rng().random(4)", "return u + self.x")
    seeded = re.search(r"Draw from (\S+),", original.message(caplog, strict=1))[1]
    mended = original.replace("np.random.default_rng()", seeded)
    mended.assert_mends(mended, caplog)


def test_the_line_that_keeps_a_protected_array(tmp_path, caplog):
    original = Program(tmp_path, "self.x = np.zeros(4); framework.protect('x', self.x)", "self.x += u; return self.x")
    line = re.search(r"write (.*)", original.message(caplog))[1]
    original.replace("framework.protect('x', self.x)", line).assert_mends(original, caplog)


def test_the_assignment_that_writes_into_a_protected_array(tmp_path, caplog):
    init = "self.x = self.state_of_x = framework.protect('x', np.zeros(4))"
    original = Program(tmp_path, init, "self.x = self.x + u; return self.x")
    start = re.search(r"as in (\S+ =) \.\.\.", original.message(caplog))[1]
    original.replace("self.x = self.x + u", f"{start} self.x + u").assert_mends(original, caplog)


def test_the_line_that_a_question_offers(tmp_path, caplog):
    epoch = "scale = 1\nscale += 1\nif self.x is None: self.x = np.full(4, scale)\nreturn u + self.x"
    original = Program(tmp_path, "self.x = None", epoch)
    line, item = re.search(r"otherwise write (.*) and use (\S+) in its place", original.message(caplog)).groups()
    original.replace(epoch, epoch.replace("self.x", item)).with_line(line).assert_mends(original, caplog)


def test_protect_is_not_offered_for_an_object_that_cannot_be_saved(tmp_path, caplog):
    epoch = "old, self.x.solver = self.x.solver, splu(u[1] * MATRIX)\nreturn u if old is None else old.solve(u)"
    message = Program(tmp_path, "self.x = Model()", epoch).message(caplog, strict=1)
    assert "self.x.solver cannot be saved" in message and 'protect("x", self.x' not in message


@pytest.mark.parametrize(
    ("init", "holder"),
    [
        ("self.x = framework.protect('x', Model())", "self.x.solver"),
        ("self.x = framework.protect('x', {'solver': None})", "self.x['solver']"),
    ],
)
def test_scratch_for_an_object_that_an_epoch_has_put_into_protected_state(tmp_path, caplog, init, holder):
    original = Program(tmp_path, init, f"if {holder} is None: {holder} = splu(MATRIX)\nreturn {holder}.solve(u)")
    message = original.message(caplog, rehearse=1)
    assert f"{holder.removeprefix('self.')} is an object that cannot be saved" in message
    call = re.search(r"(tg\.scratch) if the result does not depend", message)[1]
    original.replace("splu(MATRIX)", f"{call}(splu(MATRIX))").assert_mends(original, caplog)


@pytest.mark.parametrize(
    ("init", "store", "read"),
    [
        ("{'step': 0}", "self.best['step'] = self.steps", "self.best['step']"),
        ("{'step': self.steps}", "pass", "self.best['step']"),
        ("Model()", "self.best.step = self.steps", "self.best.step"),
        ("[], copy=False", "self.best.append((self.steps, 0.5))", "self.best[0][0]"),
    ],
)
def test_item_for_a_protected_number_within_a_protected_object(tmp_path, caplog, init, store, read):
    original = Program(
        tmp_path,
        f"self.steps = framework.protect('steps', 0)\nself.best = framework.protect('best', {init})",
        f"self.steps += 1\nif self.steps == 1: {store}\nreturn u * (self.steps - {read})",
    )
    message = original.message(caplog, strict=1)
    assert message.startswith(f"{read} of task 0 is self.steps itself")
    stored = re.search(r"Store (\S+) instead", message)[1]
    old = store if store != "pass" else init
    original.replace(old, old.replace("self.steps", stored)).assert_mends(original, caplog)


def test_an_array_for_a_number_that_an_object_is_meant_to_follow(tmp_path, caplog):
    init = "self.time = framework.protect('time', 0.0)\nself.state['now'] = self.time"
    following = Program(tmp_path, init, "self.time += 1; return u * self.state['now']")
    call = re.search(r"write (framework\.protect\(.*\))", following.message(caplog))[1]
    mended = following.replace("framework.protect('time', 0.0)", call.replace("...", "0.0"))
    mended.assert_mends(mended, caplog)


@pytest.mark.parametrize("value", ["[1.0]", "collections.deque([1.0], 2)"])
def test_no_copy_for_a_container_that_has_become_an_array(tmp_path, caplog, value):
    call = f"framework.protect('x', {value})"
    original = Program(tmp_path, f"self.x = {call}", "x = self.x; x.append(u[0]); return u * sum(x)")
    offered = re.search(r"write (framework\.protect\(.*\))", original.message(caplog))[1]
    original.replace(call, re.sub(r"\[?\.\.\.\]?", value, offered)).assert_mends(original, caplog)


# ---- attributes that cannot be read ----


def stopped_and_resumed(program, caplog):
    """Return the result of a job that was stopped once, and the warnings of its second run."""
    options = {"epochs": EPOCHS, "strict": 1, "progress": "off", "checkpoint": program.folder / str(id(program))}

    class Stopping(program.task()):
        def set_epoch(self, ctx, epoch):
            super().set_epoch(ctx, epoch)
            if epoch == 1:
                os.kill(os.getpid(), signal.SIGUSR1)

    for status in 75, 0:
        assert "not checked" not in caplog.text
        caplog.clear()
        job = tg.Job("unreadable", 1, **options)
        job.set_task_builder(lambda task_id: Stopping())
        assert job.start() == status
        end_program()
    messages = caplog.messages
    caplog.clear()
    return job.results[0], messages


UNREADABLE = {
    "attribute": ("self.x = bz2.BZ2Decompressor()", "return u + self.x.eof"),
    "nested": ("self.x = {'codecs': [bz2.BZ2Decompressor()]}", "return u + self.x['codecs'][0].eof"),
    "made on first use": ("self.x = None", "if self.x is None: self.x = bz2.BZ2Decompressor()\nreturn u + self.x.eof"),
    "in a protected object": ("self.x = framework.protect('x', Model())", "return u + self.x.codec.eof"),
}


@pytest.mark.parametrize("form", UNREADABLE)
def test_a_resume_names_what_it_cannot_read_until_that_is_scratch(tmp_path, caplog, form):
    original = Program(tmp_path, *UNREADABLE[form])
    result, (message,) = stopped_and_resumed(original, caplog)
    assert result == plain(original.task()) and re.match(r"(self\.x of task 0|x\.codec) is not checked", message)
    call = re.search(r"pass it to (tg\.scratch)", message)[1]
    mended = original.replace("bz2.BZ2Decompressor()", f"{call}(bz2.BZ2Decompressor())")
    assert stopped_and_resumed(mended, caplog) == (result, [])


def test_save_and_load_for_an_object_that_cannot_be_read(tmp_path, caplog):
    init = "from tests.graph.test_printed_remedies import compiled_counter\nself.x = compiled_counter()"
    original = Program(tmp_path, init, "self.x.count += 1; return u * self.x.count")
    result, (message,) = stopped_and_resumed(original, caplog)
    assert result != plain(original.task()) and message.startswith("self.x of task 0 is not checked")
    line = re.search(r"framework\.protect\(.*?\)", message)[0]
    line = line.replace("save=...", "save=lambda: bytes([self.x.count])")
    line = line.replace("load=...", "load=lambda data: setattr(self.x, 'count', data[0])")
    assert stopped_and_resumed(original.with_line(line), caplog) == (plain(original.task()), [])


def compiled_counter():
    jitclass = pytest.importorskip("numba.experimental").jitclass

    @jitclass
    class Counter:
        count: int

        def __init__(self):
            self.count = 0

    return Counter()


@pytest.mark.parametrize("init", ["self.x = rod(framework)", "self.x = Rod(); self.x.lu"])
def test_a_resume_says_nothing_of_a_factorization_since_that_is_known_to_be_constant(tmp_path, caplog, init):
    program = Program(tmp_path, init, "return self.x.lu.solve(u)")
    assert stopped_and_resumed(program, caplog) == (plain(program.task()), [])
