"""An object that no snapshot can read stops no healthy job, but each restore. The common compiled objects just work."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.core.system.file_use import FILE_USE
from tests.helpers.graph_programs import STOP, Program, forget_programs, killed, wrong_after_kill, wrong_after_resume
from tests.helpers.thread_pools import ends_thread_pools  # noqa: F401

pytestmark = pytest.mark.usefixtures("in_own_folder")

CODEC = "bz2.BZ2Decompressor()"
OF_INIT = {
    "self.x": Program(f"self.x = {CODEC}", "self.n = epoch; return self.x.eof", "import bz2"),
    "self.x['codecs'][0]": Program(f"self.x = {{'codecs': [{CODEC}]}}", "return self.x['codecs'][0].eof", "import bz2"),
    "self.x.codec": Program(
        f"self.x = framework.protect('model', types.SimpleNamespace(codec={CODEC}, n=0))",
        "self.x.n += 1; return self.x.n + self.x.codec.eof",
        "import bz2",
    ),
}
OF_EPOCH = Program("self.x = None", f"if self.x is None: self.x = {CODEC}\nreturn epoch + self.x.eof", "import bz2")
HASHING = Program("self.x = hashlib.sha256()", "self.x.update(b'a'); return self.x.digest()[0]", "import hashlib")


@pytest.mark.parametrize(("path", "program"), [*OF_INIT.items(), ("self.x", OF_EPOCH), ("self.x", HASHING)])
def test_a_healthy_job_names_it_once_and_goes_on_even_if_it_is_strict(path, program, caplog):
    assert program.run(checkpoint="saved", checkpoint_every=2, strict=True) == program.plain()
    (message,) = caplog.messages
    assert message.startswith(f"NOT PROTECTED: {path} of task 0 is a ") and "no snapshot can read" in message


@pytest.mark.parametrize("path", OF_INIT)
def test_a_resume_fails_with_the_work_kept_until_the_object_is_scratch(path, caplog):
    program = OF_INIT[path]
    program.stop()
    for resume in "auto", "changed":
        with pytest.raises(tg.UsageError, match=rf"cannot be restored: {re.escape(path)} is a BZ2") as refused:
            program.resume(resume=resume)
    assert tg.load_checkpoint("saved").epoch == STOP + 1
    caplog.clear()
    mended = program.with_line(re.search(r"write (.*) in init, and resume", str(refused.value))[1])
    assert mended.resume(resume="changed") == program.plain() and "PROTECTED" not in caplog.text


@pytest.mark.parametrize("path", OF_INIT)
def test_the_line_of_the_warning_lets_the_job_be_restored(path, caplog):
    program = OF_INIT[path]
    program.run()
    mended = program.with_line(re.search(r"write (.*) where it is made", caplog.text)[1])
    caplog.clear()
    assert (mended.rehearsed(), caplog.messages) == (program.plain(), [])


def test_one_that_an_epoch_has_made_needs_scratch_and_the_consent_of_the_user():
    OF_EPOCH.stop()
    with pytest.raises(tg.UsageError, match=r"stored an object in self\.x .* tg\.scratch, .* resume='changed'"):
        OF_EPOCH.resume()
    assert OF_EPOCH.edited(CODEC, f"tg.scratch({CODEC})").resume(resume="changed") == OF_EPOCH.plain()


def test_an_iterator_over_rows_of_a_class_without_a_name_can_be_read(caplog):
    rows = "self.x = map(collections.namedtuple('Row', 'a')._make, zip(range(99)))"
    program = Program(rows, "return next(self.x).a", "import collections")
    assert (program.rehearsed(), caplog.messages) == (program.plain(), [])


def test_an_heir_fails_and_names_it(mpirun):
    done = killed({"": HASHING}, mpirun, checkpoint="saved", checkpoint_every=4)
    assert done.status == 1 and re.search(r"task \d cannot be restored: self\.x is a HASH", done.stderr), done
    assert tg.load_checkpoint("saved").epoch == 4


COMPILED = """
    import hashlib

    class Chain:
        def __init__(self):
            self.start(b"")

        def start(self, data):
            self.data, self.hash = data, hashlib.sha256(data)

        def next(self):
            self.data += b"a"
            self.hash.update(b"a")
            return self.hash.digest()[0]
"""
CHAIN = Program("self.x = Chain()", "return self.x.next()", COMPILED)


def test_an_object_that_is_registered_after_the_stop_needs_a_fresh_start():
    CHAIN.stop()
    registered = CHAIN.with_top(
        "tg.register(Chain, save=lambda chain: chain.data, restore=lambda chain, data: chain.start(data))"
    )
    with pytest.raises(tg.UsageError, match="resume='never'"):
        registered.resume()
    registered.stop(resume="never")
    assert registered.resume() == CHAIN.plain()


def test_save_and_load_cover_the_attribute_that_they_use(caplog):
    saved = CHAIN.with_line("framework.protect('chain', save=lambda: self.x.data, load=self.x.start)")
    assert (saved.rehearsed(), saved.resumed(), caplog.messages) == (CHAIN.plain(), CHAIN.plain(), [])


def test_they_cover_no_other(caplog):
    CHAIN.with_line("self.n = b''; framework.protect('n', save=lambda: self.n, load=print)").run()
    assert "NOT PROTECTED: self.x.hash" in caplog.text


FORGETFUL = """
class Environment:
    def __init__(self, start):
        self.start = self.position = start

    def step(self):
        self.position += 1
        return self.position

    {}
"""


@pytest.mark.parametrize("made_in", ["init", "epoch"])
@pytest.mark.parametrize(
    "pickling",
    [
        "def __reduce__(self): return type(self), (self.start,)",
        "def __getstate__(self): return {'start': self.start}\n"
        "    def __setstate__(self, state): self.__init__(state['start'])",
    ],
    ids=["reduce", "getstate"],
)
def test_the_pickle_of_a_library_that_drops_attributes_is_not_trusted(pickling, made_in, tmp_path, monkeypatch):
    name = f"forgetful_{len(pickling)}_{made_in}"
    (folder := tmp_path / "site-packages").mkdir()
    (folder / f"{name}.py").write_text(FORGETFUL.format(pickling))
    monkeypatch.syspath_prepend(folder)
    make = "self.x = Environment(100)"
    init, first = (make, "") if made_in == "init" else ("pass", f"if not epoch: {make}\n")
    program = Program(init, f"{first}return self.x.step()", f"from {name} import Environment")
    assert program.rehearsed() == program.plain()


NUMBERING = """
import collections, itertools

class Agent:
    _ids, _ticks = collections.defaultdict(lambda: itertools.count(1)), itertools.count()

    def __init__(self, model):
        self.id, self.tick = next(self._ids[model]), next(self._ticks)

class Model:
    def __init__(self):
        self.agents = [Agent(self)]

    def step(self):
        self.agents.append(Agent(self))
        return max(self.agents, key=lambda agent: agent.tick).id
"""


def test_the_counters_of_a_librarys_class_go_on_in_a_new_process(tmp_path, monkeypatch):
    (folder := tmp_path / "site-packages").mkdir()
    (folder / "numbering.py").write_text(NUMBERING)
    monkeypatch.syspath_prepend(folder)
    program = Program("self.x = Model()", "return self.x.step()", "from numbering import Model")
    program.stop()
    del sys.modules["numbering"]
    assert program.resume() == program.plain()


def test_a_bar_that_an_epoch_has_made_within_a_generator_is_made_again():
    top = "from tqdm import trange\ndef squares():\n    for n in trange(99, mininterval=0): yield n * n"
    program = Program("self.x = squares()", "return next(self.x)", top)
    assert program.rehearsed() == program.plain()


# ---- common objects ----

LU = """
    import scipy.sparse
    from scipy.sparse.linalg import factorized, spilu, splu
    A = scipy.sparse.diags_array([-1.0, 3.0, -1.0], offsets=[-1, 0, 1], shape=(40, 40)).tocsc()
"""
SOLVE = "self.u = self.lu.solve(self.u) + 1; return self.u[0]"
POOL = "from concurrent.futures import ThreadPoolExecutor"
COMMON = {
    "SuperLU": Program("self.u, self.lu = np.ones(40), splu(A)", SOLVE, LU),
    "SuperLU of the driver": Program("self.u = np.ones(40)", SOLVE.replace("self.lu", "LU"), f"{LU}    LU = splu(A)"),
    "lagged SuperLU": Program(
        "self.u, self.a = np.ones(40), A.copy()",
        f"if epoch % 3 == 0: self.lu = splu(self.a)\nself.a.data *= 1.1; {SOLVE}",
        LU,
    ),
    "incomplete LU": Program("self.u = np.ones(40)", f"if epoch == 0: self.lu = spilu(A, drop_tol=0.1)\n{SOLVE}", LU),
    "SuperLU as a cached property": Program(
        "self.u = np.ones(40)", SOLVE, LU, "@functools.cached_property\ndef lu(self): return splu(A * self.u[0])"
    ),
    "memo of solvers": Program(
        "self.x = framework.protect('solvers', {})",
        "if epoch % 3 not in self.x: self.x[epoch % 3] = factorized((epoch + 1) * A)\n"
        "return self.x[epoch % 3](np.ones(40))[0]",
        LU,
    ),
    "pool of threads": Program(
        "self.pool, self.n = ThreadPoolExecutor(2), 0", "self.n += sum(self.pool.map(abs, [1, 2])); return self.n", POOL
    ),
    "pool of the first epoch": Program(
        step="if not epoch: self.pool = ThreadPoolExecutor(1)\nreturn self.pool.submit(abs, 1).result()", top=POOL
    ),
    "pool in a helper of an epoch": Program(
        "self.x = None",
        "self.x = self.x or types.SimpleNamespace(pool=ThreadPoolExecutor(1))\n"
        "return self.x.pool.submit(abs, 1).result()",
        POOL,
    ),
    "finished future": Program(
        "self.pool = ThreadPoolExecutor(1); self.next = self.pool.submit(abs, 0); self.next.result()",
        "n = self.next.result(); self.next = self.pool.submit(abs, n + 1); self.next.result(); return n",
        POOL,
    ),
    "lines of a file": Program("self.x = open('lines.txt')", "return float(self.x.readline())"),
    "rows of a file": Program("self.x = csv.reader(open('lines.txt'))", "return float(next(self.x)[0])", "import csv"),
    "table in chunks": Program(
        "self.x = pd.read_csv('lines.txt', chunksize=3)", "return next(self.x).values.sum()", "import pandas as pd"
    ),
    "file that an epoch opens": Program(
        step="if epoch % 8 == 0: self.x = open('lines.txt', 'rb')\nreturn self.x.read(3)[0]"
    ),
    "archive of arrays": Program("self.x = np.load('data.npz')", "return self.x['x'][epoch]"),
    "mapped file": Program(
        "self.x = np.load('data.npy', mmap_mode='r')", "self.rest = self.x[epoch:]; return self.rest[1]"
    ),
    "data set": Program(
        "self.x = h5py.File('data.h5', 'r', locking=False)['x']", "return self.x[epoch]", "import h5py"
    ),
}
PARTICLE = """
    import numba

    @numba.experimental.jitclass([("x", numba.float64[:]), ("n", numba.int64)])
    class Particle:
        def __init__(self):
            self.x, self.n = np.ones(3), 0

        def move(self):
            self.n += 1
            self.x += self.n
            return self.x[0]
"""
JITCLASSES = {
    "jitclass": Program("self.x = Particle()", "return self.x.move()", PARTICLE),
    "jitclass of an epoch": Program(step="if not epoch: self.x = Particle()\nreturn self.x.move()", top=PARTICLE),
}
leaves_files_open = pytest.mark.filterwarnings("ignore::ResourceWarning")


@pytest.fixture
def inputs(in_own_folder):
    import h5py

    data = np.arange(9000.0)
    Path("lines.txt").write_text("".join(f"{number}\n" for number in range(99)))
    np.save("data.npy", data), np.savez("data.npz", x=data)
    with h5py.File("data.h5", "w") as file:
        file["x"] = data
    FILE_USE.clear()
    yield
    forget_programs()


@leaves_files_open
@pytest.mark.parametrize("name", [*COMMON, *(pytest.param(name, marks=pytest.mark.slow) for name in JITCLASSES)])
def test_a_common_object_just_works(name, inputs, caplog):
    program = (COMMON | JITCLASSES)[name]
    assert (program.rehearsed(), caplog.messages) == (program.plain(), [])


@leaves_files_open
@pytest.mark.slow
def test_so_it_does_after_a_resume(inputs, caplog):
    assert (wrong_after_resume(COMMON), caplog.messages) == ([], [])


@leaves_files_open
@pytest.mark.soak
def test_so_it_does_after_a_kill(inputs, mpirun):
    assert wrong_after_kill(COMMON | JITCLASSES, mpirun) == []
