"""Whatever epochs change or make in the attributes of a task comes back after each kind of restore."""

from __future__ import annotations

import pytest

import taskgraph as tg
from tests.helpers.graph_programs import (
    EPOCHS,
    Program,
    forget_programs,
    wrong_after_kill,
    wrong_after_lookahead,
    wrong_after_resume,
)

pytestmark = pytest.mark.usefixtures("in_own_folder")

HELPERS = """
    class Smoother:
        def __init__(self):
            self.padded = np.zeros(4)

        def __call__(self, u):
            self.padded += u
            return self.padded.sum()

    class Cold:
        def act(self):
            return 1

    class Hot(Cold):
        def act(self):
            return 7
"""

REBINDING = {
    "counter": Program("self.x = 0", "self.x += 1; return self.x"),
    "number becomes array": Program("self.x = 0.0", "self.x = 0.9 * self.x + np.arange(3); return self.x.sum()"),
    "large array": Program("self.x = np.ones(50_000)", "self.x = 0.9 * self.x + epoch; return self.x.sum()"),
    "text": Program("self.x = 'a' * 9000", "self.x += 'b' * (epoch >= LATE); return len(self.x)"),
    "tuple": Program("self.x = (0, 1)", "self.x = self.x[1], sum(self.x); return self.x[1]"),
    "previous value": Program(
        "self.u, self.old = np.ones(3), None",
        "change = 0 if self.old is None else (self.u - self.old).sum()\n"
        "self.old, self.u = self.u, self.u * 2; return change",
    ),
    "swapped buffers": Program(
        "self.u, self.new = np.arange(9000.0), np.zeros(9000); self.inner, self.other = self.u[1:-1], self.new[1:-1]",
        """
        self.other[:] = self.u[2:] + self.u[:-2] / 3
        self.u, self.new, self.inner, self.other = self.new, self.u, self.other, self.inner
        return self.u.sum()
        """,
    ),
    "swapped constants": Program(
        "self.a, self.b = np.ones(9000), np.zeros(9000)", "self.a, self.b = self.b, self.a; return self.a[0]"
    ),
    "late attribute": Program(
        step="if epoch >= LATE: self.x = getattr(self, 'x', 0) + 1\nreturn getattr(self, 'x', 0)"
    ),
    "deleted attribute": Program("self.x = 1", "if epoch == LATE: del self.x\nreturn hasattr(self, 'x')"),
    "attribute that hides one of the class": Program(
        step="if epoch >= LATE: self.rate /= 2\nreturn self.rate", members="rate = 1.0"
    ),
    "late replacement of a constant": Program(
        "self.x = np.ones(9000)", "if epoch == LATE: self.x = np.repeat(self.x, 2)\nreturn self.x.sum()"
    ),
    "slots": Program("self.x = 0", "self.x += 1; return self.x", members="__slots__ = ('x',)"),
    "method as a state": Program(
        "self.phase = self.warm",
        "result = self.phase()\nif epoch == LATE: self.phase = self.cool\nreturn result",
        members="def warm(self): return 1\ndef cool(self): return 2 + self.id",
    ),
    "class of a helper": Program(
        "self.x = Cold()", "result = self.x.act()\nif epoch == LATE: self.x.__class__ = Hot\nreturn result", HELPERS
    ),
}

IN_PLACE = {
    "array": Program("self.x = np.zeros(4)", "self.x[1:] += epoch; return self.x.sum()"),
    "late element of a large array": Program(
        "self.x = np.ones(300_000)", "self.x[123_457] += epoch == LATE; return self.x.sum()"
    ),
    "change that is undone": Program(
        "self.x = np.ones(9000)", "self.x[7] += (epoch == 2) - (epoch == LATE); return self.x.sum()"
    ),
    "shape": Program("self.x = np.arange(12.0)", "if epoch == LATE: self.x.resize(3, 4)\nreturn self.x[1].sum()"),
    "column-major array": Program(
        "self.x = np.ones((90, 80), order='F')", "self.x[epoch] += 1; return self.x.ravel('K')[:20].sum()"
    ),
    "only a view of an array": Program("self.x = np.ones(20_000)[::2]", "self.x[epoch] += 1; return self.x.sum()"),
    "array in a tuple": Program("self.x = (np.zeros(4), 2)", "self.x[0][:] += 1; return self.x[0].sum()"),
    "masked array": Program(
        "self.x = np.ma.arange(20)", "self.x[self.x.count() - 1] = np.ma.masked; return self.x.sum()"
    ),
    "array of objects": Program(
        "self.x = np.empty(2, object); self.x[:] = [], [1]", "self.x[0].append(epoch); return sum(self.x[0])"
    ),
    "records with objects": Program(
        "self.x = np.zeros(2, [('n', 'f8'), ('seen', 'O')]); self.x['seen'][1] = self.seen = []",
        "self.x['n'] += 1; self.x['seen'][1].append(epoch); return self.x['n'].sum() + sum(self.seen)",
    ),
    "view of a buffer": Program(
        "self.raw = bytearray(80); self.x = np.frombuffer(self.raw, np.uint8)", "self.x += 1; return sum(self.raw)"
    ),
    "list of zeros": Program("self.x = [0, 0, 0]", "self.x[epoch % 3] += 0.25; return sum(self.x)"),
    "growing list": Program("self.x = []", "self.x += [epoch]; return sum(self.x)"),
    "late item of a long list": Program(
        "self.x = [f'w{n}' for n in range(5000)]", "self.x[4000] += '!' * (epoch == LATE); return len(self.x[4000])"
    ),
    "late field of many records": Program(
        "self.x = [{'n': n} for n in range(3000)]; self.one = self.x[7]",
        "self.one['n'] += epoch >= LATE; return sum(one['n'] for one in self.x)",
    ),
    "shuffled records": Program(
        "self.x = [types.SimpleNamespace(n=n) for n in range(3000)]; self.rng = random.Random(1)",
        "if epoch >= LATE: self.rng.shuffle(self.x)\nreturn self.x[0].n",
    ),
    "order of a dict": Program(
        "self.x = dict.fromkeys(range(4))", "key = next(iter(self.x)); self.x[key] = self.x.pop(key); return key"
    ),
    "dict that is its own __dict__": Program(
        "self.x = Bunch(n=0)",
        "self.x.n += 1; return self.x['n']",
        "class Bunch(dict):\n    def __init__(self, **items):\n        self.update(items); self.__dict__ = self",
    ),
    "array of long texts": Program(
        "self.x = np.array(['a' * 30] * 2000, np.dtypes.StringDType())",
        "if epoch == LATE: self.x[5] = 'b' * 30\nreturn self.x[5].count('b')",
    ),
    "late order of a long OrderedDict": Program(
        "self.x = collections.OrderedDict.fromkeys(range(4000))",
        "key = next(iter(self.x))\nif epoch >= LATE: self.x.move_to_end(key)\nreturn key",
    ),
    "helper whose pickle drops an attribute": Program(
        "self.x = Part()",
        "self.x.n += 1; return self.x.n",
        "class Part:\n    n = 0\n    def __getstate__(self): return {}",
    ),
    "set": Program("self.x = set()", "self.x.add(epoch % 7); return len(self.x)"),
    "deque": Program("self.x = collections.deque([1.0], 3)", "self.x.append(epoch); return sum(self.x)"),
    "counter and defaultdict": Program(
        "self.x, self.y = collections.Counter(), collections.defaultdict(lambda: [1])",
        "self.x[epoch % 3] += 1; self.y[epoch % 2].append(2); return self.x[0] + sum(self.y[0])",
    ),
    "array module": Program(
        "self.x = array.array('d', [1])", "self.x.append(epoch); return sum(self.x)", "import array"
    ),
    "text buffer": Program("self.x = io.StringIO()", "self.x.write('ab'); return len(self.x.getvalue())", "import io"),
    "queue": Program("self.x = queue.Queue()", "self.x.put(epoch); return self.x.qsize()", "import queue"),
    "helper": Program("self.x = {'blur': [Smoother()]}", "return self.x['blur'][0](epoch)", HELPERS),
    "bound method of a helper": Program("self.x = Smoother().__call__", "return self.x(epoch)", HELPERS),
    "partial": Program("self.x = functools.partial(Smoother(), 2)", "return self.x()", HELPERS),
    "dataclass with slots": Program(
        "self.x = Point(0.0)",
        "self.x.at += 0.5; return self.x.at",
        "import dataclasses\n@dataclasses.dataclass(slots=True)\nclass Point:\n    at: float",
    ),
    "helper that refers to its task": Program(
        "self.n, self.x = 0, types.SimpleNamespace(task=self)", "self.x.task.n += 1; self.x.last = epoch; return self.n"
    ),
    "closure": Program(
        """
        calls = 0
        def count():
            nonlocal calls
            calls += 1
            return calls
        self.count = count
        """,
        "return self.count()",
    ),
    "generator": Program("self.x = (n * n for n in range(7))", "return next(self.x, -1)"),
    "iterators": Program(
        "self.x, self.y, self.z = iter(range(99)), itertools.count(3), itertools.cycle([1, 5, 9])",
        "return next(self.x) * next(self.y) * next(self.z)",
    ),
    "own generators": Program(
        "self.x = np.random.default_rng(self.id), np.random.RandomState(1), random.Random(2)",
        "return self.x[0].random() + self.x[1].randn() + (epoch >= LATE and self.x[2].gauss())",
    ),
    "spawned generators": Program("self.x = np.random.default_rng(1)", "return self.x.spawn(1)[0].random()"),
}

MADE_BY_EPOCHS = {
    "first value": Program("self.x = None", "if self.x is None: self.x = epoch + 1\nreturn self.x"),
    "memo": Program("self.x = {}", "return self.x.setdefault(epoch % 3, epoch)"),
    "cached property": Program(
        "self.u = np.ones(3)",
        "self.u *= 2; return self.first",
        members="@functools.cached_property\ndef first(self): return self.u.sum()",
    ),
    "cache of one task": Program(
        "self.n = 0; self.f = functools.cache(lambda key: self.n)", "self.n += 1; return self.f(epoch % 3)"
    ),
    "two names for one list": Program(
        step="if not epoch: self.a = self.b = []\nself.a.append(1); return len(self.b)",
    ),
    "view of a new array": Program(
        step="if not epoch: self.a = np.zeros(9000); self.b = self.a[5:]\nself.b += 1; return self.a.sum()"
    ),
    "view of a protected array": Program(
        "self.w = framework.protect('w', np.zeros(4))",
        "if not epoch: self.tail = self.w[2:]\nself.tail += 1; return self.w.sum()",
    ),
    "reference to an object of init": Program(
        "self.all = [[0], [0]]", "if not epoch: self.best = self.all[1]\nself.best[0] += 1; return self.all[1][0]"
    ),
    "reference to data of the driver": Program(
        step="""
        if not epoch: self.rows, self.scale = TABLE[5:], SCALES[1]
        return (self.rows.base is TABLE) + 2 * (self.scale is SCALES[1])
        """,
        top="TABLE, SCALES = np.ones(9000), [np.ones(2), np.ones(2)]",
    ),
    "late change of a constant that has moved": Program(
        "self.queue = [np.ones(9000), np.zeros(9000)]",
        "if not epoch: self.x = self.queue.pop()\nself.x += epoch >= LATE; return self.x[0]",
    ),
    "weak reference": Program(
        step="if not epoch: self.x = Cold(); self.weak = weakref.ref(self.x)\nreturn self.weak() is self.x",
        top=f"{HELPERS}    import weakref",
    ),
    "lambda": Program(
        "self.f = lambda: 0", "result = self.f(); self.f = lambda: epoch + result + self.id; return result"
    ),
    "iterator over a constant": Program(
        "self.rows = list(range(2000))", "if epoch % 4 == 0: self.x = iter(self.rows)\nreturn next(self.x)"
    ),
    "generator of a method": Program(
        "self.n = 0",
        "if not epoch: self.x = self.batches()\nreturn next(self.x) + self.n",
        members="def batches(self):\n    for at in range(99):\n        self.n += at\n        yield at",
    ),
    "long chain": Program(
        "self.x = None",
        "for _ in range(300): self.x = types.SimpleNamespace(parent=self.x, n=self.x.n + 1 if self.x else 0)\n"
        "return self.x.n",
    ),
    "exception": Program("self.x = None", "old, self.x = self.x, KeyError(epoch); return old.args[0] if old else -1"),
}

SPARSE = "import scipy.sparse"
POINTS = "POINTS = np.random.default_rng(0).random((50, 2))"
OF_LIBRARIES = {
    "sparse matrix": Program(
        "self.x = scipy.sparse.eye(3000, format='csr')",
        "self.x.data *= 1 + (epoch >= LATE); return self.x.sum()",
        SPARSE,
    ),
    "caches of constants": Program(
        "self.x = KDTree(POINTS), Delaunay(POINTS), UnivariateSpline(range(50), POINTS[:, 0])",
        "at = POINTS[epoch] / 2; return self.x[0].query(at)[0] + self.x[1].find_simplex(at) + self.x[2](epoch)",
        f"from scipy.interpolate import UnivariateSpline\nfrom scipy.spatial import Delaunay, KDTree\n{POINTS}",
    ),
    "solver of differential equations": Program(
        "self.x = RK45(lambda t, y: -y, 0, [1.0], 99, max_step=0.1)",
        "self.x.step(); return self.x.y[0]",
        "from scipy.integrate import RK45",
    ),
    "estimators": Program(
        "self.x, self.near = SGDRegressor(random_state=0), KNeighborsRegressor().fit(POINTS, range(50))",
        "return self.x.partial_fit(POINTS, self.near.predict(POINTS)).coef_[0]",
        f"from sklearn.linear_model import SGDRegressor\nfrom sklearn.neighbors import KNeighborsRegressor\n{POINTS}",
    ),
    "data frames": Program(
        "self.x = pd.DataFrame({'n': np.zeros(5000), 'city': ['a', 'b'] * 2500}); self.both = self.x, self.x.copy()",
        "if epoch >= LATE: self.x.loc[epoch, 'n'] += 1\n"
        "return self.both[0].groupby('city')['n'].sum()['a'] + len(self.both[1].query('n == 0'))",
        "import pandas as pd",
    ),
}

PROGRAMS = REBINDING | IN_PLACE | MADE_BY_EPOCHS


@pytest.mark.parametrize("name", [*PROGRAMS, *(pytest.param(name, marks=pytest.mark.slow) for name in OF_LIBRARIES)])
def test_a_task_that_is_built_anew_after_each_epoch_has_the_plain_result(name, caplog):
    program = (PROGRAMS | OF_LIBRARIES)[name]
    assert (program.rehearsed(), caplog.messages) == (program.plain(), [])


@pytest.mark.slow
@pytest.mark.parametrize("programs", [PROGRAMS, OF_LIBRARIES], ids=["Python and NumPy", "libraries"])
def test_a_job_that_resumes_has_the_plain_result(programs, caplog):
    assert (wrong_after_resume(programs), caplog.messages) == ([], [])


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("programs", [PROGRAMS, OF_LIBRARIES], ids=["Python and NumPy", "libraries"])
def test_survivors_and_heirs_have_the_plain_result_after_a_kill(mpirun, programs):
    assert wrong_after_kill(programs, mpirun) == []


@pytest.mark.soak
def test_so_they_have_after_two_kills(mpirun):
    assert wrong_after_kill(PROGRAMS, mpirun, ranks=4, faults="kill rank=3 epoch=3; kill rank=0 epoch=7") == []


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("every", [1, 4])
@pytest.mark.parametrize("name", ["late element of a large array", "late attribute", "late field of many records"])
def test_so_they_have_if_the_first_change_ends_the_compiled_snapshots(mpirun, name, every):
    assert wrong_after_kill({name: PROGRAMS[name]}, mpirun, protect_every=every) == []


@pytest.mark.soak
def test_a_rank_that_has_run_past_the_end_takes_its_changes_back(mpirun):
    assert wrong_after_lookahead(PROGRAMS, mpirun) == []


def test_a_number_from_the_clock_keeps_the_value_of_the_first_init():
    program = Program("self.began = time.time_ns() % 10**9", "return self.began")
    for results in program.rehearsed(), program.resumed():
        assert [len(set(one)) for one in results] == [1, 1]


@pytest.mark.filterwarnings("ignore::ResourceWarning")
def test_a_directory_of_the_process_is_that_of_the_latest_init():
    init = "self.folder = tempfile.TemporaryDirectory(); self.path = self.folder.name"
    program = Program(init, "self.n = epoch; return self.path == self.folder.name", "import tempfile")
    assert program.resumed() == program.plain()
    forget_programs()


def test_an_edited_setting_applies_unless_an_epoch_has_assigned_it():
    program = Program("self.rate, self.sum = 1, 0", "self.sum += self.rate; return self.sum")
    program.stop()
    assert program.edited("1, 0", "100, 50").resume(resume="changed")[0] == [1, 2, 3, 4, 5, 6, 7, 107, 207, 307]


def test_state_that_an_edited_init_no_longer_builds_is_named():
    program = Program("self.x = np.zeros(3)", "self.x += 1; self.held = [self.x]; return self.x[0]")
    program.stop()
    with pytest.raises(tg.TaskgraphError, match=r"self\.x"):
        program.edited("self.x", "self.y").resume(resume="changed")


def test_the_task_of_a_finished_job_gives_its_result_again():
    program = IN_PLACE["growing list"]
    assert program.run(checkpoint="saved") == program.run(checkpoint="saved") == program.plain()
    assert tg.load_checkpoint("saved")[0]["x"] == list(range(EPOCHS))
