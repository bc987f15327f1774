"""What an epoch changes outside its task is an error whose remedies work. Caches and handles do not count."""

from __future__ import annotations

import re

import pytest

import taskgraph as tg
from tests.helpers.graph_programs import Program, killed, wrong_after_kill
from tests.helpers.thread_pools import ends_thread_pools  # noqa: F401

pytestmark = pytest.mark.usefixtures("in_own_folder")


def refusal(program, **options):
    with pytest.raises(tg.UsageError, match="an epoch or an on_commit call has") as refused:
        program.run(strict=False, **options)
    return str(refused.value)


def of_global(first, change):
    return Program(step=f"global SEEN\n{change}\nreturn epoch", top=f"SEEN = {first}")


IN_CLOSURE = """
    def counter():
        calls = 0
        def count():
            nonlocal calls
            calls += 1
        return count
    count = counter()
"""
DECORATED = """
    def cached(function):
        memo = {}
        return functools.wraps(function)(lambda n: memo.setdefault(n, function(n)))
    f = cached(lambda n: n)
"""
CHANGES = {
    "number": (of_global("0", "SEEN += 1"), "SEEN"),
    "list": (of_global("[]", "SEEN.append(1)"), "SEEN"),
    "list in a tuple": (of_global("([],)", "SEEN[0].append(1)"), "SEEN"),
    "memo": (of_global("{}", "SEEN.setdefault(epoch, 1)"), "SEEN"),
    "work buffer": (of_global("np.zeros(6)", "SEEN[:] = epoch + 1"), "SEEN"),
    "one element": (of_global("np.zeros(300_000)", "SEEN[123_457] = 1"), "SEEN"),
    "rebound array": (of_global("np.zeros(2)", "SEEN = SEEN + 1"), "SEEN"),
    "made on first use": (of_global("None", "SEEN = SEEN or [1]"), "SEEN"),
    "settings": (of_global("types.SimpleNamespace(rate=1)", "SEEN.rate /= 2"), "SEEN"),
    "generator": (of_global("np.random.default_rng(0)", "SEEN.random()"), "SEEN"),
    "generator of Python": (of_global("random.Random(0)", "SEEN.random()"), "SEEN"),
    "iterator": (of_global("itertools.count()", "next(SEEN)"), "SEEN"),
    "new global": (Program(step="global SEEN\nSEEN = 1\nreturn 0"), "SEEN"),
    "by a function": (Program(step="return note() or 0", top="SEEN = []\ndef note(): SEEN.append(1)"), "SEEN"),
    "through an attribute": (Program("self.x = SEEN[2:]", "self.x += 1; return 0", "SEEN = np.zeros(4)"), "SEEN"),
    "by on_commit": (of_global("[]", "self.ctx.on_commit(lambda: SEEN.append(1))"), "SEEN"),
    "list of the class": (Program(step="self.seen.append(1); return 0", members="seen = []"), "Node.seen"),
    "number of the class": (Program(step="Node.seen += 1; return 0", members="seen = 0"), "Node.seen"),
    "new attribute of the class": (Program(step="type(self).seen = 1; return 0"), "Node.seen"),
    "other class": (Program(step="Stats.seen += 1; return 0", top="class Stats:\n    seen = 0"), "Stats.seen"),
    "result of a cache": (
        Program(step="return rng().random()", top="@functools.cache\ndef rng(): return np.random.default_rng(0)"),
        "rng",
    ),
    "memo of a decorator": (Program(step="return f(epoch)", top=DECORATED), "memo"),
    "closure": (Program(step="count(); return 0", top=IN_CLOSURE), "calls"),
    "default": (Program(step="note(); return 0", top="def note(seen=[]): seen.append(1)"), "note.__defaults__"),
    "attribute of a function": (Program(step="f.calls += 1; return 0", top="def f(): pass\nf.calls = 0"), "f."),
}


@pytest.mark.parametrize("num_tasks", [1, 2])
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_outside_the_task_is_an_error_that_names_the_variable(change, num_tasks):
    program, name = CHANGES[change]
    assert name in refusal(program, num_tasks=num_tasks).partition("which lies outside the task")[0]


def test_it_is_found_after_the_first_epoch(capsys):
    refusal(of_global("[]", "SEEN.append(1); print('epoch', epoch)"), num_tasks=1)
    assert capsys.readouterr().out == "epoch 0\n"


def test_a_change_that_is_undone_later_is_found_at_a_snapshot():
    assert "SEEN" in refusal(of_global("np.zeros(2)", "SEEN[0] = epoch == LATE"), rehearse=True)


@pytest.mark.parametrize("change", ["SEEN.append(1)", "self.ctx.on_commit(lambda: SEEN.append(1))"])
def test_a_change_in_the_last_epoch_of_one_task_is_found_at_the_end(change):
    assert "SEEN" in refusal(of_global("[]", f"if (self.id, epoch) == (37, EPOCHS - 1): {change}"), num_tasks=50)


def test_a_change_on_one_rank_ends_the_job_with_one_message(mpirun):
    done = killed({"": of_global("0", "SEEN += self.id * (epoch == LATE)")}, mpirun, faults="")
    assert done.status == 1 and len(re.findall("(?m)^taskgraph: .* has assigned .*SEEN", done.stderr)) == 1, done


SHARED = Program(
    "self.x = load()", "self.x[0] = epoch + 1; return self.x[0]", "@functools.cache\ndef load(): return np.zeros(3)"
)


@pytest.mark.parametrize("held", ["load()", "framework.protect('x', load(), copy=False)"])
def test_a_change_of_an_object_that_two_tasks_hold_is_an_error(held):
    message = refusal(SHARED.edited("= load()", f"= {held}"))
    assert re.search(r"changed self\.x of task \d, which task \d holds too", message)


def test_two_tasks_may_protect_one_object_only_if_no_epoch_changes_it():
    init = "self.x = framework.protect('model', {'shared': TABLE, 'own': np.zeros(3)})"
    program = Program(init, "self.x['own'] += 1; return self.x['own'] @ self.x['shared']", "TABLE = np.ones(3)")
    assert program.rehearsed() == program.plain()
    assert "self.x['shared'] of task" in refusal(program.edited("['own'] +=", "['shared'] +="))


# ---- remedies ----


def assert_mends(mended, original, caplog):
    assert (mended.run(), mended.rehearsed(), caplog.messages) == (original.plain(), original.plain(), [])


@pytest.mark.parametrize(
    ("first", "step"),
    [
        ("[]", "SEEN.append(epoch); return sum(SEEN)"),
        ("np.zeros(9000)", "SEEN[epoch] = 1; return SEEN.sum()"),
        ("np.random.default_rng(0)", "return SEEN.random()"),
        ("([],)", "SEEN[0].append(epoch); return sum(SEEN[0])"),
    ],
)
def test_the_copy_for_a_global_variable_that_carries_state(first, step, caplog):
    program = Program(step=step, top=f"SEEN = {first}")
    message = refusal(program)
    line = "self.SEEN = copy.deepcopy(SEEN)"
    assert f"Write {line} in init" in message or (first == "([],)" and "Give each task a copy of it in init" in message)
    assert_mends(Program(line, step.replace("SEEN", "self.SEEN"), program.top), program, caplog)


def test_the_copy_for_an_attribute_of_the_class(caplog):
    program = Program(step="self.seen.append(epoch); return sum(self.seen)", members="seen = []")
    assert_mends(program.with_line(re.search(r"Write (.*) in init", refusal(program))[1]), program, caplog)


def test_the_attribute_for_a_number_that_carries_state(caplog):
    program = Program(step="global CALLS\nCALLS += 1; return CALLS", top="CALLS = 0")
    name = re.search(r"Keep the value in (\S+),", refusal(program))[1]
    assert_mends(Program(f"{name} = 0", f"{name} += 1; return {name}"), program, caplog)


@pytest.mark.parametrize("change", ["list", "memo", "work buffer", "settings", "generator", "list of the class"])
@pytest.mark.parametrize("place", ["init", "script"])
def test_scratch_for_an_object_that_does_not_matter(change, place, caplog):
    program = CHANGES[change][0]
    line = re.search(r"write (tg\.scratch\(.*\))$", refusal(program))[1]
    is_in_init = place == "init" or program.members
    assert_mends(program.with_line(line) if is_in_init else program.with_top(line), program, caplog)


@pytest.mark.parametrize(("change", "first"), [("number", "0"), ("rebound array", "np.zeros(2)")])
def test_scratch_for_a_variable_that_is_assigned(change, first, caplog):
    program = CHANGES[change][0]
    line, item = re.search(r"write (.*) and assign (.*)", refusal(program)).groups()
    step = program.step.replace("global SEEN\n", "").replace("SEEN", item)
    assert_mends(Program(step=step, top=line.replace("...", first)), program, caplog)


def test_scratch_for_a_number_of_a_class(caplog):
    program = CHANGES["other class"][0]
    line, item = re.search(r"write (.*) and assign (.*)", refusal(program)).groups()
    assert_mends(program.edited("Stats.seen", item).with_top(line.replace("...", "0")), program, caplog)


def test_scratch_for_a_number_in_a_closure(caplog):
    program = CHANGES["closure"][0]
    line, item = re.search(r"write (.*) and assign (.*)", refusal(program)).groups()
    mended = program.edited("calls = 0", line.replace("...", "0")).edited("calls += 1", f"{item} += 1")
    assert_mends(mended, program, caplog)


@pytest.mark.parametrize("change", ["default", "list in a tuple"])
def test_scratch_for_an_object_without_a_name(change, caplog):
    program = CHANGES[change][0]
    assert refusal(program).endswith("pass the changed object to tg.scratch")
    assert_mends(program.edited("[]", "tg.scratch([])"), program, caplog)


def test_both_remedies_for_an_object_that_two_tasks_hold(caplog):
    copy, line = re.search(r"or use (\S+)\. .* write (.*) in init", refusal(SHARED)).groups()
    assert_mends(SHARED.edited("= load()", f"= {copy}(load())"), SHARED, caplog)
    assert_mends(SHARED.with_line(line), SHARED, caplog)


# ---- what does not count ----


def handle(make, use, top):
    """Return programs that use a handle of the driver, of `init`, and of an epoch."""
    step = f"{use}\nself.n = getattr(self, 'n', 0) + 1; return self.n"
    own = step.replace("HANDLE", "self.x")
    return {
        f"{make} of the driver": Program(step=step, top=f"{top}\nHANDLE = {make}"),
        f"{make} of init": Program(f"self.x = {make}", own, top),
        f"{make} of an epoch": Program("self.x = None", f"if self.x is None: self.x = {make}\n{own}", top),
    }


HARMLESS = {
    "functools.cache": Program(step="return f(epoch % 3)", top="@functools.cache\ndef f(n): return n * n"),
    "lru_cache of a method": Program(
        step="return self.f(epoch % 3)", members="@functools.lru_cache(2)\ndef f(self, n): return n * n"
    ),
    "cached table": Program(
        "self.x = load()", "return self.x[epoch]", "@functools.cache\ndef load(): return np.ones(9000)"
    ),
    "cached_property of the driver": Program(
        step="return GRID.points[epoch]",
        top="class Grid:\n    @functools.cached_property\n    def points(self): return np.arange(99)\nGRID = Grid()",
    ),
    "caches of the standard library": Program(
        step="return len(re.sub(f'a{epoch}', '', str(PATH))) + len(PATH.parts) + isinstance(epoch, Base)",
        top="import abc, pathlib, re\nPATH = pathlib.Path('a', 'b')\nclass Base(abc.ABC): pass",
    ),
    "members of a flag": Program(
        step="return Mode(epoch % 4).value", top="import enum\nclass Mode(enum.Flag):\n    A = 1\n    B = 2"
    ),
    "singledispatch": Program(step="return f(epoch) + f(0.5)", top="@functools.singledispatch\ndef f(x): return x"),
    "copy of a helper": Program(step="return copy.deepcopy(ONE).n", top="class One:\n    n = 1\nONE = One()"),
    "same value again": of_global("np.ones(3)", "SEEN[:] = 1"),
    "emptied again": of_global("[]", "SEEN.append(epoch); SEEN.pop()"),
    "filled by init": Program("ROWS[self.id] = np.arange(99)", "return ROWS[self.id][epoch]", "ROWS = {}"),
    "protected array in a global": Program(
        "W[self.id] = framework.protect('w', np.zeros(2))", "W[self.id] += 1; return W[self.id][0]", "W = {}"
    ),
    "protected object of the driver": Program(
        "self.x = framework.protect('x', MODELS[self.id])",
        "self.x['n'] += 1; return MODELS[self.id]['n']",
        "MODELS = [{'n': 0}, {'n': 5}]",
    ),
    "shared work buffer": Program(
        "self.x = WORK", "self.x[:] = epoch; return self.x.sum()", "WORK = tg.scratch(np.zeros(9000))"
    ),
    **handle("threading.Lock()", "with HANDLE: pass", "import threading"),
    **handle("logging.getLogger('quiet')", "HANDLE.debug('epoch %d', epoch)", "import logging"),
    **handle(
        "ThreadPoolExecutor(1)", "HANDLE.submit(abs, 1).result()", "from concurrent.futures import ThreadPoolExecutor"
    ),
    **handle(
        "tqdm(file=io.StringIO())", "HANDLE.update()", "import io\nfrom tqdm import tqdm\ntqdm.monitor_interval = 0"
    ),
}
CACHES_OF_LIBRARIES = {
    "scipy": Program(
        step="return (A @ np.ones(4))[0] + A.has_canonical_format + MESH.find_simplex(POINTS[epoch]) + F(epoch)",
        top="""
        import scipy.interpolate, scipy.sparse, scipy.spatial
        A, POINTS = scipy.sparse.eye(4, format="csr"), np.random.default_rng(0).random((50, 2))
        MESH, F = scipy.spatial.Delaunay(POINTS), scipy.interpolate.UnivariateSpline(range(50), POINTS[:, 0])
        """,
    ),
    "sklearn": Program(
        step="return MODEL.predict([[epoch]])[0]",
        top="from sklearn.neighbors import KNeighborsRegressor\n"
        "MODEL = KNeighborsRegressor().fit(np.c_[:50], range(50))",
    ),
    "pandas": Program(
        step="return TABLE.loc[f'r{epoch}', 'a'] + TABLE.groupby('b')['a'].sum()[0] + TABLE.index.is_unique",
        top="import pandas as pd\nTABLE = pd.DataFrame({'a': range(20), 'b': 0}, [f'r{n}' for n in range(20)])",
    ),
    "numba": Program(step="return f(epoch) + f(0.5)", top="import numba\n@numba.njit\ndef f(x): return 2 * x"),
}


@pytest.mark.parametrize(
    "name", [*HARMLESS, *(pytest.param(name, marks=pytest.mark.slow) for name in CACHES_OF_LIBRARIES)]
)
def test_caches_handles_and_protected_objects_do_not_count(name, caplog):
    if name.startswith("tqdm"):
        pytest.importorskip("tqdm")
    program = (HARMLESS | CACHES_OF_LIBRARIES)[name]
    assert_mends(program, program, caplog)


@pytest.mark.soak
def test_nor_do_they_after_a_kill(mpirun):
    assert wrong_after_kill({name: one for name, one in HARMLESS.items() if "tqdm" not in name}, mpirun) == []


def test_exit_may_change_the_driver():
    members = "def exit(self):\n    SEEN.append(self.id)\n    return len(SEEN)"
    assert Program(top="SEEN = []", members=members).run(checkpoint="saved") == [1, 2]
