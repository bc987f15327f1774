"""Work buffers of helpers, values that are made on first use, and record arrays are correct programs.

Each has look-alikes that do lose state, and these must still be named.
"""

from __future__ import annotations

import collections
import functools
import pickle
import re
import time
import zlib
from pathlib import Path
from types import FunctionType, SimpleNamespace

import numpy as np
import pytest
import scipy.sparse
from scipy.sparse.linalg import factorized, splu

import taskgraph as tg

EPOCHS = 6
MATRIX = scipy.sparse.diags_array([-1.0, 3.0, -1.0], offsets=[-1, 0, 1], shape=(4, 4)).tocsc()


class Base(tg.Task):
    """Each epoch assigns ``advance(u)`` to the protected `u`."""

    def init(self, framework):
        self.u, self.n = framework.protect("u", np.arange(4.0)), 4
        self.setup(framework)

    def setup(self, framework):
        pass

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.u[:] = np.cos(self.advance(self.u))

    def exit(self):
        return self.u.tolist()


def task_with(setup, advance):
    """Return a class of tasks whose attribute `x` is ``setup(framework)``."""

    def assign(task, framework):
        task.x = setup(framework)

    return type("Node", (Base,), {"setup": assign, "advance": advance})


class NoFramework:
    task_id = 0

    @staticmethod
    def protect(name, value, **options):
        return value


def plain(cls):
    task = type("Plain", (cls,), {"ctx": SimpleNamespace(task_id=0)})()
    task.init(NoFramework)
    for _ in range(EPOCHS):
        task.step((), ())
    return task.exit()


def run(cls, **options):
    job = tg.Job("helpers", 1, epochs=EPOCHS, progress="off", **options)
    job.set_task_builder(lambda task_id: cls())
    assert job.start() == 0
    return job.results[0]


def assert_is_correct(cls, caplog):
    """Assert that a strict job has no finding, and that a failure after each epoch does not change the result."""
    assert (run(cls, strict=1), caplog.messages) == (plain(cls), [])
    assert run(cls, strict=1, rehearse=1) == plain(cls)


# ---- helpers ----


class Stencil:
    def __init__(self):
        self.padded = np.zeros(6)

    def __call__(self, u):
        self.padded[1:-1] = u
        self.padded[0], self.padded[-1] = u[-1], u[0]
        return self.padded[2:] + self.padded[:-2]


class Smoother:
    def __init__(self):
        self.padded = np.zeros(4)

    def __call__(self, u):
        self.padded += u
        return self.padded


class Twice:
    def __init__(self, inner):
        self.inner = inner

    def __call__(self, u):
        return self.inner(self.inner(u))


class Doubler:
    __slots__ = ()

    def __call__(self, u, target):
        target[:] = 2 * u


def in_turn(task, u):
    for _, stage in enumerate(task.x):
        u = stage(u)
    return u


WAYS_TO_CALL = {
    "directly": (lambda helper: helper(), lambda task, u: task.x(u)),
    "nested": (lambda helper: Twice(helper()), lambda task, u: task.x(u)),
    "in a dict": (lambda helper: {"blur": helper()}, lambda task, u: task.x["blur"](u)),
    "in a loop": (lambda helper: [helper(), helper()], in_turn),
    "by an index": (lambda helper: [helper()], lambda task, u: task.x[len(u) - 4](u)),
    "bound": (lambda helper: helper().__call__, lambda task, u: task.x(u)),
    "partial": (lambda helper: functools.partial(helper()), lambda task, u: task.x(u)),
    "by a library": (lambda helper: helper(), lambda task, u: np.apply_along_axis(task.x, 0, u)),
}


@pytest.mark.parametrize("way", WAYS_TO_CALL)
def test_a_helper_that_overwrites_its_buffer_is_correct_however_it_is_called(way, caplog):
    make, advance = WAYS_TO_CALL[way]
    assert_is_correct(task_with(lambda framework: make(Stencil), advance), caplog)
    assert "padded" not in vars(Stencil)


@pytest.mark.parametrize("way", WAYS_TO_CALL)
def test_a_helper_that_accumulates_is_named_with_the_innermost_attribute(way):
    make, advance = WAYS_TO_CALL[way]
    with pytest.raises(tg.UsageError, match=r"self\.x of task 0 is carried .* in self\.x\S*\.padded\b"):
        run(task_with(lambda framework: make(Smoother), advance), strict=1)
    assert "padded" not in vars(Smoother)


class Last:
    def __init__(self):
        self.value = 0

    def __call__(self, value):
        self.value = value


@pytest.mark.parametrize("send", [lambda task: pickle.dumps(task.x), lambda task: pickle.dumps({"last": task.x})])
def test_a_helper_that_is_pickled_before_it_is_overwritten_is_named(send):
    def advance(task, u):
        sent = send(task)
        task.x(u[1])
        return u + sum(sent)

    with pytest.raises(tg.UsageError, match=r"self\.x of task 0 is carried .* in self\.x\.value"):
        run(task_with(lambda framework: Last(), advance), strict=1)


def test_a_buffer_that_a_callable_helper_overwrites_is_correct(caplog):
    class Node(Base):
        def setup(self, framework):
            self.double, self.buffer = Doubler(), np.zeros(4)

        def advance(self, u):
            self.double(u, self.buffer)
            return self.buffer

    assert_is_correct(Node, caplog)


# ---- values that are made on first use ----


def if_none(task, u):
    if task.x is None:
        task.x = np.exp(-np.arange(task.n))
    return u + task.x


def by_hasattr(task, u):
    if not hasattr(task, "kernel"):
        task.kernel = np.linspace(0, 1, len(u))
    return u + task.kernel


def by_getattr(task, u):
    kernel = getattr(task, "kernel", None)
    if kernel is None:
        kernel = task.kernel = np.ones_like(task.u)
    return u + kernel


def by_exception(task, u):
    try:
        kernel = task.kernel
    except AttributeError:
        kernel = task.kernel = np.random.default_rng(0).random(4)
    return u + kernel


def kernel_of(task):
    if task.x is not None:
        return task.x
    sizes = [size**2 for size in range(task.n)]
    task.x = np.array(sizes)
    return task.x


def by_key(task, u):
    size = int(abs(u[0]) * 100) % 3
    if size not in task.x:
        task.x[size] = np.full(4, size)
    return u + task.x[size]


def as_a_buffer(task, u):
    if task.x is None or task.x.shape != u.shape:
        task.x = np.empty(u.shape)
    task.x[:] = 2 * u
    return task.x


class Filter:
    def __init__(self):
        self.width, self.is_ready = 4, False

    def prepare(self):
        self.weights = np.hanning(self.width)
        self.total = self.weights.sum()
        self.is_ready = True

    def apply(self, u):
        if not self.is_ready:
            self.prepare()
        return u * self.weights / self.total


def by_a_conditional(task, u):
    task.x = task.x if task.x is not None else np.arange(task.n)
    return u + task.x


def by_or(task, u):
    task.x = task.x or [1.0] * task.n
    return u + task.x


def with_else(task, u):
    if task.x is not None:
        kernel = task.x
    else:
        kernel = task.x = np.arange(task.n)
    return u + kernel


def by_setdefault(task, u):
    size = int(abs(u[0]) * 100) % 3
    return u + task.x.setdefault(size, np.full(4, size))


def by_defaults(task, u):
    task.x.setdefault("scale", 2.0)
    return task.x["scale"] * u + task.x.setdefault("shift", 1)


def by_its_dict(task, u):
    if "kernel" not in vars(task):
        task.kernel = np.arange(task.n)
    return u + task.kernel


def as_a_buffer_by_a_conditional(task, u):
    task.x = np.empty(u.shape) if task.x is None else task.x
    task.x[:] = 2 * u
    return task.x


def nothing(framework):
    return None


FROM_CONSTANTS = {
    "if None": (nothing, if_none),
    "hasattr": (nothing, by_hasattr),
    "getattr": (nothing, by_getattr),
    "exception": (nothing, by_exception),
    "early return": (nothing, lambda task, u: u + kernel_of(task)),
    "memo": (lambda framework: {}, by_key),
    "buffer": (nothing, as_a_buffer),
    "conditional": (nothing, by_a_conditional),
    "or": (nothing, by_or),
    "else": (nothing, with_else),
    "setdefault": (lambda framework: {}, by_setdefault),
    "defaults": (lambda framework: {}, by_defaults),
    "vars": (nothing, by_its_dict),
    "buffer by a conditional": (nothing, as_a_buffer_by_a_conditional),
    "flag of a helper": (lambda framework: Filter(), lambda task, u: task.x.apply(u)),
}


@pytest.mark.parametrize("form", FROM_CONSTANTS)
def test_a_value_that_is_made_on_first_use_from_constants_is_correct(form, caplog):
    assert_is_correct(task_with(*FROM_CONSTANTS[form]), caplog)


def test_so_is_one_from_protected_state_that_no_epoch_changes(caplog):
    class Node(Base):
        lu = None

        def setup(self, framework):
            self.model = framework.protect("model", Rod())

        def advance(self, u):
            if self.lu is None:
                self.lu = splu((self.ctx.task_id + 1) * self.model.a)
            self.model.calls += 1
            return self.lu.solve(u) * self.model.calls

    assert_is_correct(Node, caplog)


def from_state(task, u):
    if task.x is None:
        task.x = task.u.copy()
    return u + task.x


def from_an_argument(task, u):
    if task.x is None:
        task.x = u.copy()
    return u + task.x


def accumulated(task, u):
    if task.x is None:
        task.x = np.zeros(4)
    np.add(task.x, u, out=task.x)
    return task.x


def largest(task, u):
    if task.x is None:
        task.x = 0
    if u.max() > task.x:  # only in the first epoch
        task.x = u.max()
    return u / task.x


def first_epoch_differs(task, u):
    scale = 1
    if task.x is None:
        task.x, scale = True, 2
    return scale * u


def has_another_branch(task, u):
    if task.x is None:
        task.x = True
    else:
        u = 2 * u
    return u


def kicks_once(task, u):
    if task.x is None:
        task.x = True
        task.u += 1
    return u


def sums_by_key(task, u):
    if task.n not in task.x:
        task.x[task.n] = 0
    task.x[task.n] += 1
    return u * task.x[task.n]


def from_state_by_a_conditional(task, u):
    task.x = task.x if task.x is not None else task.u.copy()
    return u + task.x


def counted_after_or(task, u):
    task.x = task.x or 0
    task.x += 1
    return u * task.x


def differs_by_else(task, u):
    scale = 1
    if task.x is None:
        task.x = 2
    else:
        scale = task.x
    return scale * u


def first_by_setdefault(task, u):
    return u + task.x.setdefault("first", u.copy())


def grows_by_setdefault(task, u):
    seen = task.x.setdefault("seen", [])
    seen.append(u[1])
    return u * sum(seen)


def largest_by_a_comparison(task, u):
    if u.max() > task.x:  # only in the first epoch
        task.x = u.max()
    return u / task.x


def note_once(notes, u):
    if not notes.get("first"):
        notes["first"] = u[1]


def reads_beside_a_default(task, u):
    scale = task.x.setdefault("scale", 2)
    note_once(task.x, u)
    return scale * u + task.x["first"]


FIRST = {largest_by_a_comparison: int}
FIRST |= dict.fromkeys([sums_by_key, first_by_setdefault, grows_by_setdefault, reads_beside_a_default], dict)


@pytest.mark.parametrize(
    "advance",
    [
        from_state,
        from_an_argument,
        accumulated,
        largest,
        first_epoch_differs,
        has_another_branch,
        kicks_once,
        from_state_by_a_conditional,
        counted_after_or,
        differs_by_else,
        *FIRST,
    ],
)
def test_any_other_value_that_is_made_on_first_use_is_named(advance):
    cls = task_with(lambda framework: FIRST.get(advance, type(None))(), advance)
    assert run(cls, rehearse=1) != plain(cls)
    with pytest.raises(tg.UsageError, match=r"self\.x of task 0 is carried"):
        run(cls, strict=1)


def from_the_clock(task, u):
    if task.x is None:
        task.x = time.time()
    return u


def scaled(task, u, scale):
    if task.x is None:
        task.x = np.full(4, scale)
    return u + task.x


def by_an_unknown_test(task, u):
    if not isinstance(task.x, np.ndarray):
        task.x = np.arange(task.n)
    return u + task.x


def new_kernel(task):
    task.x = np.arange(task.n)
    return task.x


def by_a_call_that_returns_it(task, u):
    kernel = task.x if task.x is not None else new_kernel(task)
    return u + kernel


def without_source(function):
    return FunctionType(function.__code__.replace(co_filename="<stdin>"), function.__globals__)


@pytest.mark.parametrize(
    "advance",
    [
        from_the_clock,
        lambda task, u: scaled(task, u, u[1]),
        by_an_unknown_test,
        by_a_call_that_returns_it,
        *map(without_source, [if_none, by_a_conditional, as_a_buffer, from_state]),
    ],
)
def test_a_value_of_unknown_origin_is_a_question(advance, caplog):
    run(task_with(nothing, advance), strict=1)
    assert [text.partition("?")[0] for text in caplog.messages] == [
        "does self.x of task 0 carry a value from one epoch into the next"
    ]


@pytest.mark.parametrize("advance", [accumulated, counted_after_or])
def test_a_value_that_keeps_changing_is_named_even_without_the_source(advance):
    with pytest.raises(tg.UsageError, match=r"self\.x of task 0 is carried"):
        run(task_with(nothing, without_source(advance)), strict=1)


# ---- factorizations in protected objects ----


class Rod:
    def __init__(self):
        self.a, self.calls, self._lu, self.solvers = MATRIX.copy(), 0, None, {}

    @functools.cached_property
    def lu(self):
        return splu(self.a)

    def by_property(self, u):
        self.calls += 1
        return self.lu.solve(u) * self.calls

    def if_none(self, u):
        if self._lu is None:
            self._lu = splu(self.a)
        self.calls += 1
        return self._lu.solve(u) * self.calls

    def by_key(self, u):
        self.calls += 1
        dt = self.calls % 2 + 1
        if dt not in self.solvers:
            self.solvers[dt] = factorized(dt * self.a)
        return self.solvers[dt](u)


def rod(framework):
    return framework.protect("model", Rod())


@pytest.mark.parametrize("method", [Rod.by_property, Rod.if_none, Rod.by_key])
def test_a_protected_model_may_cache_a_factorization_of_a_constant(method, caplog):
    assert_is_correct(task_with(rod, lambda task, u: method(task.x, u)), caplog)


@pytest.mark.parametrize(
    ("method", "path"), [(Rod.by_property, "model.lu"), (Rod.if_none, "model._lu"), (Rod.by_key, "model.solvers[2]")]
)
def test_a_factorization_of_a_matrix_that_changes_is_refused_by_its_own_name(method, path):
    def advance(task, u):
        u = method(task.x, u)
        task.x.a.data *= 2
        return u

    with pytest.raises(tg.UsageError, match=re.escape(f"{path} is an object that cannot be saved")):
        run(task_with(rod, advance), rehearse=1)


SETTINGS = {"dt": 1}


def test_so_is_one_of_a_global_setting_that_changes(monkeypatch):
    class Stepper:
        @functools.cached_property
        def lu(self):
            return splu(SETTINGS["dt"] * MATRIX)

    def advance(task, u):
        u = task.x.lu.solve(u)
        monkeypatch.setitem(SETTINGS, "dt", 2)
        return u

    with pytest.raises(tg.UsageError, match=r"model\.lu is an object that cannot be saved"):
        run(task_with(lambda framework: framework.protect("model", Stepper()), advance), rehearse=1)


@pytest.mark.parametrize(
    ("make", "advance"),
    [
        (lambda: {"solver": None}, lambda task, u: task.x.update(solver=splu(MATRIX)) or u),
        (lambda: {"address": (array := np.ones(2)).ctypes.data, "array": array}, lambda task, u: u),
        (lambda: {"row": np.zeros(2, "i4,i4")[0]}, lambda task, u: u),
        (lambda: {"stream": zlib.compressobj()}, lambda task, u: u),
    ],
)
def test_the_errors_of_a_graph_speak_of_epochs_and_init(make, advance):
    with pytest.raises(tg.UsageError, match="cannot protect its objects") as refused:
        run(task_with(lambda framework: framework.protect("state", make()), advance), rehearse=1)
    assert not re.search(r"\b(steps?|loops?|comm)\b", str(refused.value))


KILLED = """
import bz2, sys
import taskgraph as tg
from tests.graph.test_helpers_and_caches import EPOCHS, Base, Filter, Stencil, if_none, plain, rod

class Node(Base):
    def setup(self, framework):
        self.x, self.model, self.stencil, self.filter = None, rod(framework), Stencil(), Filter()
        self.codec = bz2.BZ2Decompressor()

    def advance(self, u):
        return self.filter.apply(self.stencil(self.model.by_property(if_none(self, u))))

job = tg.Job("killed", 2, epochs=EPOCHS, backups=1, protect_every=2, strict=1, progress="off")
job.set_task_builder(lambda task_id: Node())
status = job.start()
if job.is_main:
    print(job.results == [plain(Node)] * 2)
sys.exit(status)
"""


def test_all_of_these_survive_a_kill_and_only_what_cannot_be_read_is_named(mpirun):
    env = {"TASKGRAPH_FAULTS": "kill rank=1 epoch=3", "PYTHONPATH": str(Path(__file__).parents[2])}
    done = mpirun.run(KILLED, ranks=2, ulfm=True, env=env)
    assert (done.status, done.stdout) == (0, "True\n"), done
    assert re.findall(r"(\S+) of task \d (?:is|carry)", done.stderr) == ["self.codec"], done
    assert "is not checked" in done.stderr and "takes over" in done.stderr, done


# ---- records and deques ----


def visit(task, u):
    records, visited = task.x["records"], task.x["lists"]
    records["x"] += u[:2]
    visited(records)[1].append(float(u[1]))
    return u + len(task.x["second"]) + records["x"].sum()


@pytest.mark.parametrize(
    ("dtype", "lists", "cls"),
    [
        ([("x", "f8"), ("seen", "O")], lambda records: records["seen"], np.ndarray),
        ([("x", "f8"), ("seen", "O")], lambda records: records.seen, np.recarray),
        ([("x", "f8"), ("past", [("n", "i2"), ("seen", "O")])], lambda records: records["past"]["seen"], np.ndarray),
        ([("x", "f8"), ("seen", "O", 2)], lambda records: records["seen"][:, 1], np.ndarray),
    ],
)
@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_record_array_may_have_objects(dtype, lists, cls, is_replaced, caplog):
    def setup(framework):
        records = np.zeros(2, dtype).view(cls)
        lists(records)[0], lists(records)[1] = [], []
        return framework.protect("state", {"records": records, "lists": lists, "second": lists(records)[1]})

    def advance(task, u):
        if is_replaced:
            task.x["records"] = task.x["records"].copy()
        return visit(task, u)

    assert_is_correct(task_with(setup, advance), caplog)


def test_a_view_of_the_objects_of_a_record_array_stays_a_view(caplog):
    def advance(task, u):
        if not task.x:
            records = np.zeros(3, [("x", "f8"), ("seen", "O")])
            task.x.update(records=records, x=records["x"], seen=records["seen"][1:], last=records[2:])
        task.x["x"] += 1
        task.x["seen"][1] += 2
        return u + task.x["records"]["x"][0] + task.x["records"]["seen"][2] + task.x["last"]["seen"][0]

    assert_is_correct(task_with(lambda framework: framework.protect("state", {}), advance), caplog)


class Appending(Base):
    def setup(self, framework):
        self.window = framework.protect("window", collections.deque([0.0, 0.0], maxlen=2))

    def advance(self, u):
        self.window.append(u[1])
        return u + self.window[0]


class Rotating(Base):
    def setup(self, framework):
        self.turns = framework.protect("turns", collections.deque([np.ones(4), np.zeros(4), np.ones(4)]))

    def advance(self, u):
        [self.turns.rotate() for _ in range(2)]
        return u + self.turns[0]


@pytest.mark.parametrize("cls", [Appending, Rotating])
def test_a_deque_that_the_task_uses_as_one_stays_a_deque(cls, caplog):
    assert_is_correct(cls, caplog)


def test_any_other_deque_of_numbers_becomes_an_array():
    class Adding(Base):
        def setup(self, framework):
            self.sums = framework.protect("sums", collections.deque([0.0] * 4))

        def advance(self, u):
            self.sums += 1
            return self.sums

    assert run(Adding, strict=1, rehearse=1) == np.cos(np.full(4, EPOCHS)).tolist()
