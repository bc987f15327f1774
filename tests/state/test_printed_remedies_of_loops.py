"""Each remedy that a loop or its check offers is applied as it is printed, and then a resume gives the plain result.

A remedy may have placeholders, such as ``save=lambda obj: ...``. The tests fill these in, as a user would.
"""

from __future__ import annotations

import re
import subprocess
import sys
from contextlib import closing
from dataclasses import dataclass, replace
from textwrap import indent

import pytest
from fork_server import ForkServer

from taskgraph.core.protocol.ending import STOPPED_EARLY

HEAD = """
import ctypes, functools, os, select, sqlite3, time, zlib
import numpy as np
import taskgraph as tg

class Counter(sqlite3.Connection):
    "Its state is in compiled code."

    def __init__(self, count=0):
        super().__init__(":memory:", check_same_thread=False)
        self.set(count)

    def get(self):
        return self.execute("pragma user_version").fetchone()[0]

    def set(self, count):
        self.execute(f"pragma user_version = {count}")

    def next(self):
        self.set(self.get() + 1)
        return self.get()

class Buffered:
    "It saves its state as a bytearray."

    memory = b""

    def get(self):
        return bytearray(self.memory)

    def set(self, state):
        self.memory = bytes(state)

libc = ctypes.CDLL(None)
"""
LOOPS = {"plain": "range(8)", "steps": "tg.steps(8, name='remedies'{})", "run": "comm.steps(8{})"}
BOUNDARIES_BEFORE_STOP = {"steps": 4, "run": 1}
FUNCTIONS = {
    "save=lambda obj: ...": "save=lambda obj: obj.get()",
    "restore=lambda obj, state: ...": "restore=lambda obj, state: obj.set(state)",
    "make=lambda state: ...": "make=Counter",
    "make=lambda: ...": "make=Counter",
    "write=lambda obj, directory: ...": "write=lambda obj, directory: np.save(directory / 'a', obj.get())",
    "read=lambda obj, directory: ...": "read=lambda obj, directory: obj.set(np.load(directory / 'a.npy'))",
}
_REPORTS = re.compile(r"asked to stop|goes on|to save a later state|not verified|spent swapping")


@dataclass(frozen=True)
class Program:
    """The code before the function, that before its loop, a step, and further arguments of the loop."""

    setup: str
    step: str
    top: str = ""
    arguments: str = ""

    def source(self, kind):
        loop = f"for step in {LOOPS[kind].format(self.arguments)}:\n{indent(self.step, '    ')}"
        body = indent(f"total = 0.0\n{self.setup}\n{loop}\nreturn float(total)", "    ")
        call = "tg.run(main, name='remedies')" if kind == "run" else "main(None)"
        return f"{HEAD}\n{self.top}\ndef main(comm):\n{body}\nresult = {call}\n"


class Runs:
    def __init__(self, server, folder, kind):
        self.server, self.folder, self.kind = server, folder, kind

    def run(self, program, kind=None, **options):
        (self.folder / "script.py").write_text(program.source(kind or self.kind))
        return self.server.run(self.folder / "script.py", self.folder, **options)

    def message(self, program):
        return self.run(
            program, checkpoint="first", stop_timeout_s=1, stop_after=BOUNDARIES_BEFORE_STOP[self.kind]
        ).stderr

    def check(self, program, *options):
        (self.folder / "script.py").write_text(program.source(self.kind))
        command = [sys.executable, "-m", "taskgraph", "check", "--steps=2", *options, "script.py"]
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, timeout=280)
        return done.returncode, " ".join((done.stdout + done.stderr).split())

    def assert_mends(self, mended, original):
        stopped = self.run(mended, strict=1, checkpoint="saved", stop_after=BOUNDARIES_BEFORE_STOP[self.kind])
        assert stopped.status == STOPPED_EARLY, stopped.stderr
        resumed = self.run(mended, strict=1, checkpoint="saved", resume="require")
        assert re.search(r"goes on (at step|from checkpoint) [1-7]\b", resumed.stderr), resumed.stderr
        assert [line for line in (stopped.stderr + resumed.stderr).splitlines() if not _REPORTS.search(line)] == []
        assert (resumed.status, resumed.result) == (0, self.run(original, "plain").result)


@pytest.fixture(scope="module")
def server():
    with closing(ForkServer((), 1)) as started:
        yield started


@pytest.fixture(params=BOUNDARIES_BEFORE_STOP)
def runs(request, server, tmp_path):
    return Runs(server, tmp_path, request.param)


only_steps = pytest.mark.parametrize("runs", ["steps"], indirect=True)
only_run = pytest.mark.parametrize("runs", ["run"], indirect=True)


def registration(message, keyword):
    line = re.search(rf"(?m)^ +(tg\.register\(.*{keyword}=.*)$", message)[1]
    for placeholder, function in FUNCTIONS.items():
        line = line.replace(placeholder, function)
    return line


OPAQUE = Program("x = Counter()", "total += x.next()")
MADE_IN_STEPS = Program("x = None", "x = Counter(x.next() if x else 0)\ntotal += x.get()")
CONSTANT = Program("x = zlib.compressobj()", "total += step + len(x.copy().flush())")
LAZY = Program("x = None", "if x is None: x = select.poll()\ntotal += step + len(x.poll(0))")
POINTER = Program(
    "libc.malloc.restype = ctypes.POINTER(ctypes.c_double)\nx = libc.malloc(8)", "x[0] = step; total += x[0]"
)


@only_steps
@pytest.mark.parametrize(
    ("original", "keyword"),
    [
        (OPAQUE, "restore"),
        (OPAQUE, "write"),
        (replace(OPAQUE, top=OPAQUE.setup, setup=""), "restore"),
        (replace(OPAQUE, step="total += step + x.get()"), "scratch"),
        (MADE_IN_STEPS, "make"),
        (CONSTANT, "scratch"),
        (LAZY, "scratch"),
    ],
)
def test_each_registration_that_steps_offer(runs, original, keyword):
    line = registration(runs.message(original), keyword)
    runs.assert_mends(replace(original, top=f"{original.top}\n{line}"), original)


@only_run
def test_a_registration_for_tg_run(runs):
    call = re.search(r"use (\S+) to define how it is saved", runs.message(MADE_IN_STEPS))[1]
    runs.assert_mends(replace(MADE_IN_STEPS, top=f"{call}(Counter, save=Counter.get, make=Counter)"), MADE_IN_STEPS)


@pytest.mark.parametrize(
    ("original", "made"), [(CONSTANT, "zlib.compressobj()"), (LAZY, "select.poll()"), (POINTER, "libc.malloc(8)")]
)
def test_scratch_for_a_single_object(runs, original, made):
    call = re.search(r"(?:single one with|, or) (tg\.scratch)", runs.message(original))[1]
    setup, step = (text.replace(made, f"{call}({made})") for text in (original.setup, original.step))
    runs.assert_mends(Program(setup, step), original)


@only_steps
def test_the_line_for_a_pointer(runs):
    line = re.search(r"where it is created\n +(.*)", runs.message(POINTER))[1]
    runs.assert_mends(replace(POINTER, setup=f"{POINTER.setup}\n{line}"), POINTER)


def test_an_object_that_each_step_creates(runs):
    assert re.search("[Cc]reate (it|such objects) within each step", runs.message(CONSTANT))
    runs.assert_mends(Program("", f"{CONSTANT.setup}\n{CONSTANT.step}"), CONSTANT)


@only_run
def test_an_object_that_each_step_gets_from_a_cache(runs):
    cache = re.search(r"from a function with (\S+),", runs.message(CONSTANT))[1]
    top = f"@{cache}\ndef codec():\n    return zlib.compressobj()"
    runs.assert_mends(Program("", CONSTANT.step.replace("x.", "codec()."), top), CONSTANT)


@only_steps
def test_a_list_of_what_to_keep(runs):
    argument = re.search(r"must be saved in (\S+)", runs.message(CONSTANT))[1].replace("...", "'total'")
    runs.assert_mends(replace(CONSTANT, arguments=f", {argument}"), CONSTANT)


@only_run
def test_the_function_that_opens_a_file_for_several_steps(runs):
    original = Program("log = open('log', 'w+')", "total += step; print(step, file=log)")
    function = re.search(r"use (\S+) to write in several steps", runs.message(original))[1]
    mended = replace(original, setup=original.setup.replace("open('log', 'w+'", f"{function}('mended'"))
    runs.assert_mends(mended, original)
    assert (runs.folder / "mended").read_text().split() == list(map(str, range(8)))


def test_a_dictionary_for_a_number_that_is_scratch(runs):
    original = Program("calls = tg.scratch(0)", "calls += 1; total += step")
    call = re.search(r"put it into a dictionary, and pass that to (\S+)", runs.message(original))[1]
    mended = Program(f"calls = {call}(dict(n=0))", "calls['n'] += 1; total += step")
    runs.assert_mends(mended, Program("", "total += step"))


# ---- taskgraph check ----

DRAWING = Program("", "total += libc.rand()")


@pytest.mark.soak
def test_a_seed_in_each_step(runs):
    status, said = runs.check(DRAWING)
    assert status == 1 and "seed it with the step number" in said, said
    mended = replace(DRAWING, step=f"libc.srand(step)\n{DRAWING.step}")
    assert runs.check(mended)[0] == 0
    runs.assert_mends(mended, mended)


@pytest.mark.soak
def test_a_registration_of_global_state(runs):
    original = Program("", "libc.lrand48(); total += libc.lrand48()", "libc.seed48.restype = ctypes.c_void_p")
    call = re.search(r"with tg\.register or (\S+)\.", runs.check(original)[1])[1]
    top = f"""{original.top}
def save():
    state = ctypes.string_at(libc.seed48(bytes(6)), 6)
    libc.seed48(state)
    return state
{call}("rand48", save=save, restore=libc.seed48)"""
    assert runs.check(replace(original, top=top))[0] == 0
    runs.assert_mends(replace(original, top=top), original)


@pytest.mark.soak
def test_the_option_that_ignores_a_value_which_differs_in_each_run(runs):
    program = Program("ids = []", "ids.append(os.getpid()); total += step")
    status, said = runs.check(program)
    path, option = re.search(r"UNDECIDED (\S+), at .* use (\S+) PATH", said).groups()
    assert (status, runs.check(program, option, path)[0]) == (3, 0)


@pytest.mark.soak
@pytest.mark.parametrize(
    "functions", ["restore=Buffered.set", "make=lambda state: (new := Buffered(), new.set(state))[0]"]
)
def test_the_check_sees_a_bytearray_that_a_registered_object_saves(runs, functions):
    top = f"tg.register(Buffered, save=Buffered.get, {functions})"
    status, said = runs.check(Program("x = Buffered()", "x.memory += b'%d' % libc.rand()", top))
    assert status == 1 and "differ after a resume x, at step" in said, said
