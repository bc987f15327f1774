"""Each launch pays for what its processes import."""

from __future__ import annotations

import json
import subprocess
import sys
import zipfile

import pytest

import taskgraph
from taskgraph.state.registry.entry_points import entry_points_of

POINTS = "[some.group]\nname = module:function\n"


def imported_by(*words, cwd=None):
    """Return the modules that a Python imports with these arguments."""
    command = [sys.executable, "-X", "importtime", *words]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, cwd=cwd)
    assert done.returncode == 0, done.stderr
    return {line.rpartition("|")[2].strip() for line in done.stderr.splitlines()}


@pytest.mark.essential
def test_the_supervisor_imports_neither_numpy_nor_grpc():
    modules = imported_by("-m", "taskgraph", "run", "--dry-run", "-n", "1", "script.py")
    assert "taskgraph.launch.supervisor.supervisor" in modules
    assert not modules & {"numpy", "grpc", "http.client"}


@pytest.mark.essential
def test_a_keeper_does_not_import_numpy(tmp_path):
    from taskgraph.core.engine.keeper import __main__ as keeper

    modules = imported_by("-P", keeper.__file__, str(tmp_path / "gone"))
    assert "taskgraph.core.engine.keeper.keeper" in modules
    assert not modules & {"numpy", "http.client"}


def test_a_graph_without_checkpoints_does_not_import_fsspec():
    assert "fsspec" not in imported_by("-c", "import taskgraph as tg; tg.Job('small', 1)")


SHORT_GRAPH = """
import numpy as np
import taskgraph as tg

class Part(tg.Task):
    def init(self, framework):
        self.u = np.ones(3)

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.u += 1

job = tg.Job("short", num_tasks=2, epochs=3)
job.set_task_builder(lambda task_id: Part())
job.start()
"""


@pytest.mark.parametrize(
    ("script", "unused"),
    [(SHORT_GRAPH, "gzip"), ("import taskgraph as tg\nfor step in tg.steps(2): pass", "taskgraph.graph")],
    ids=["graph", "loop"],
)
def test_a_short_script_does_not_import_what_it_does_not_use(tmp_path, script, unused):
    (tmp_path / "short.py").write_text(script)
    assert not imported_by("short.py", cwd=tmp_path) & {unused, "fsspec", "numpy.ma", "multiprocessing.pool"}


def ours_among(modules, *prefixes):
    return {name for name in modules if name.startswith(tuple(f"taskgraph.{prefix}" for prefix in prefixes))}


def test_the_import_alone_loads_no_kind_of_job():
    """The workers of pools and of loaders run no job, but import the package."""
    modules = imported_by("-c", "import taskgraph")
    assert not ours_among(modules, "graph", "core.base_job", "core.watch", "core.stored.same_name", "core.replicas")


WHAT_IS_LOADED = """
import json, sys, typing

def is_slow_to_define(cls):
    if hasattr(cls, "__dataclass_params__"):
        return cls.__dataclass_params__.init
    return hasattr(cls, "_fields") and typing.ForwardRef in map(type, cls.__annotations__.values())

ours = [module for name, module in sys.modules.items() if name.startswith("taskgraph.")]
classes = {one for module in ours for one in vars(module).values() if isinstance(one, type)}
slow = [one.__name__ for one in classes if one.__module__.startswith("taskgraph.") and is_slow_to_define(one)]
if job.is_main:
    print(json.dumps([list(sys.modules), slow]))
"""


def test_the_rank_of_a_graph_loads_no_other_kind_of_program_and_few_classes_that_are_slow_to_define(mpirun):
    done = mpirun.run(SHORT_GRAPH + WHAT_IS_LOADED, ranks=2)
    modules, slow = json.loads(done.stdout)
    assert "taskgraph.core.rank.rank" in modules
    assert not ours_among(modules, "loops.steps", "loops.run", "loops.resume", "loops.variables", "pools", "training")
    assert not ours_among(modules, "cli", "testing", "launch.supervisor", "core.engine.keeper.keeper")
    assert not {"fsspec", "psutil", "click", "rich", "etcd3", "importlib.metadata", "multiprocessing"} & {*modules}
    assert len(slow) <= 30, "use taskgraph.data_classes"


def test_a_waiter_imports_little_more_than_ctypes():
    program = (
        "import sys, types; package = sys.modules['taskgraph'] = types.ModuleType('taskgraph');"
        f"package.__path__ = {taskgraph.__path__}; import taskgraph.core.system.waiter.wait"
    )
    assert not imported_by("-I", "-S", "-c", program) & {"dataclasses", "logging", "pathlib", "shutil", "socket"}


RECOVERING = """
import sys
import numpy as np
import taskgraph as tg

loaded = set()

class Part(tg.Task):
    def init(self, framework):
        self.u = framework.protect("u", np.zeros(3))
        if framework.task_id == 2:  # the survivors have no task with objects until they take this one over
            self.history = framework.protect("history", {"epochs": [], "rng": np.random.default_rng(0)})

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.u += 1
        if not loaded:
            loaded.update(sys.modules)

    def exit(self):
        return self.u[0], sorted(sys.modules.keys() - loaded)

tg.scratch(loaded)
job = tg.Job("recovering", num_tasks=3, epochs=20, backups=1, checkpoint="saved", ranks_per_host=1)
job.set_task_builder(lambda task_id: Part())
job.start()
if job.is_main:
    print(*(f"{total} {imported}" for total, imported in job.results), sep="\\n")
"""


def test_a_recovery_imports_nothing(mpirun, tmp_path):
    done = mpirun.run(RECOVERING, ranks=3, env={"TASKGRAPH_FAULTS": "kill rank=2 epoch=10"}, cwd=tmp_path)
    assert "rank 2" in done.stderr
    assert done.stdout.splitlines() == ["20.0 []"] * 3, done


def test_a_script_that_looks_like_the_supervisor_finds_all_names(tmp_path):
    (tmp_path / "taskgraph").write_text("import taskgraph as tg\nfor step in tg.steps(2):\n    pass\n")
    assert "numpy" in imported_by("taskgraph", "run", cwd=tmp_path)


def test_entry_points_are_found_in_a_directory(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    assert entry_points_of("some.group") == []
    (tmp_path / "some-1.dist-info").mkdir()
    (tmp_path / "some-1.dist-info" / "entry_points.txt").write_text(POINTS)
    assert entry_points_of("some.group") == [("name", "module:function")]


def test_entry_points_are_found_in_a_zip_file(tmp_path, monkeypatch):
    with zipfile.ZipFile(tmp_path / "packages.zip", "w") as archive:
        archive.writestr("some-1.dist-info/METADATA", "Name: some\nVersion: 1\n")
        archive.writestr("some-1.dist-info/entry_points.txt", POINTS)
    monkeypatch.syspath_prepend(tmp_path / "packages.zip")
    assert entry_points_of("some.group") == [("name", "module:function")]
