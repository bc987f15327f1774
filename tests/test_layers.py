"""Imports point one way, at any depth: inside functions, in stubs and in Cython too."""

from __future__ import annotations

import ast
import functools
import graphlib
import re
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

import taskgraph
from taskgraph.ids import COLLECTIVES
from tests.programs.batch.plain import results

ROOT = Path(__file__).resolve().parent.parent
PACKAGE = ROOT / "taskgraph"
BATCH = ROOT / "tests" / "programs" / "batch"

# The lowest first. Folders that share a line do not import each other.
LAYERS = (
    (
        "config",
        "data_classes",
        "errors",
        "garbage",
        "ids",
        "limits",
        "notices",
        "old_paths",
        "option_values",
        "core",
        "core.program_needs",
        "spelling",
        "texts",
        "thresholds",
        "trace",
    ),
    ("core.protocol",),
    ("core.record",),
    ("core.tasks",),
    ("_native",),
    ("core.system",),
    ("core.etcd",),
    ("core.snapshots",),
    ("core.checkpoints",),
    ("core.stored",),
    ("core.engine",),
    ("core.watch",),
    ("core.rank",),
    ("core.base_job",),
    ("state",),
    ("adapters", "launch"),
    ("graph", "loops"),
    ("pools", "testing", "training"),
    ("cli", "at_import"),
    ("__main__",),
)
LEVEL = {name: level for level, names in enumerate(LAYERS) for name in names}
OF_LOOPS = ("state", "adapters", "loops")

CYTHON_IMPORT = re.compile(
    r"^[ \t]*(?:from[ \t]+([\w.]+)[ \t]+c?import[ \t]+\(?([\w, \t]+)|c?import[ \t]+([\w., \t]+))", re.MULTILINE
)


@functools.cache
def modules() -> dict[str, list[Path]]:
    """Return the files of each module: a compiled one has several."""
    found: dict[str, list[Path]] = {}
    for path in sorted(PACKAGE.rglob("*.p*")):
        if path.suffix in {".py", ".pyi", ".pyx", ".pxd"}:
            parts = path.relative_to(ROOT).with_suffix("").parts
            found.setdefault(".".join(parts).removesuffix(".__init__"), []).append(path)
    return found


def named(path: Path) -> set[tuple[str, str]]:
    """Return what a file imports: pairs of a full dotted name and what is taken from it, "" for itself."""
    package = path.relative_to(ROOT).with_suffix("").parts[:-1]
    text = path.read_text(encoding="utf-8")
    if path.suffix in {".pyx", ".pxd"}:
        return _named_in_cython(text, package)
    names = set()
    for node in ast.walk(ast.parse(text)):
        if isinstance(node, ast.Import):
            names |= {(alias.name, "") for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            start = _absolute("." * node.level + (node.module or ""), package)
            names |= {(start, alias.name) for alias in node.names}
    return names


def _named_in_cython(text: str, package: tuple[str, ...]) -> set[tuple[str, str]]:
    names = set()
    for start, some, plain in CYTHON_IMPORT.findall(text):
        for part in (some or plain).split(","):
            if part.strip():
                word = part.split()[0]
                names.add((_absolute(start, package), word) if start else (word, ""))
    return names


def _absolute(name: str, package: tuple[str, ...]) -> str:
    stem = name.lstrip(".")
    dots = len(name) - len(stem)
    if not dots:
        return name
    return ".".join([*package[: len(package) - dots + 1], *filter(None, [stem])])


@functools.cache
def imports() -> dict[str, set[str]]:
    """Return for each module those modules of the package that it imports."""
    known = modules()
    graph = {}
    for module, paths in known.items():
        # What is taken may be a module itself, as in "from taskgraph.graph import topology", or an attribute.
        names = {
            f"{start}.{taken}" if f"{start}.{taken}" in known else start
            for path in paths
            for start, taken in named(path)
            if start.split(".")[0] == "taskgraph"
        }
        graph[module] = names - {module}
    return graph


def layer(module: str) -> str:
    """The interface of the engine lies at the top of its folder, but is called from the level of the snapshots."""
    if module == "taskgraph._native.tasks.task_contexts":  # it is compiled, but part of the class `Task`
        return "core.tasks"
    name = ".".join(module.split(".")[1 : 3 if module.startswith("taskgraph.core.") else 2])
    return "core.snapshots" if name in ("core.definition", "core.replicas") else name


def test_every_module_has_its_layer():
    assert {layer(module) for module in modules() if "." in module} <= set(LEVEL)


@pytest.mark.parametrize("kind", ["run", "steps"])
def test_nothing_else_within_loops_imports_a_kind_of_loop(kind):
    own = f"taskgraph.loops.{kind}"
    users = {module for module, others in imports().items() if any(other.startswith(own) for other in others)}
    assert not [module for module in users if module.startswith("taskgraph.loops") and not module.startswith(own)]


def test_no_folder_hides_a_module_of_its_name():
    assert not [path for path in PACKAGE.rglob("__init__.py") if path.parent.with_suffix(".py").exists()]


def files_of_loops() -> list[Path]:
    return [path for folder in OF_LOOPS for path in (PACKAGE / folder).rglob("*.py")]


def test_no_module_imports_a_higher_layer_or_another_folder_of_its_own():
    def may_import(own: str, other: str) -> bool:
        return own == other or LEVEL[other] < LEVEL[own] or LEVEL[other] == LEVEL[own] == 0

    graph = {module: others for module, others in imports().items() if module != "taskgraph"}  # it lies above all
    graph["taskgraph.core.definition"] = {  # the interface names the types of the store
        other for other in graph["taskgraph.core.definition"] if layer(other) != "core.checkpoints"
    }
    pairs = [(module, other) for module, others in graph.items() for other in others]
    assert not [f"{module} imports {other}" for module, other in pairs if not may_import(layer(module), layer(other))]


@pytest.mark.parametrize(
    "folder", sorted({str(path.parents[1].relative_to(PACKAGE)) for path in PACKAGE.glob("*/*/**/__init__.py")})
)
def test_the_folders_within_a_folder_form_no_circle(folder):
    def part(module: str) -> str:
        return ".".join(module.split(".")[: 3 + folder.count("/")])

    package = folder.replace("/", ".")
    graph = {f"taskgraph.{package}.{path.parent.name}": set() for path in (PACKAGE / folder).glob("*/__init__.py")}
    for module, others in imports().items():
        if part(module) in graph:
            graph[part(module)] |= {part(other) for other in others if part(other) in graph} - {part(module)}
    assert len(list(graphlib.TopologicalSorter(graph).static_order())) == len(graph)


def test_the_packages_of_state_import_only_those_that_its_docstring_lists_before_them():
    order = re.findall(r"^([a-z]+)  +", (PACKAGE / "state/__init__.py").read_text(), re.MULTILINE)
    rooms = {one: order.index(one.split(".")[2]) for one in imports() if one.startswith("taskgraph.state.")}
    graph = imports()
    assert not [(one, other) for one in rooms for other in graph[one] if rooms.get(other, 0) > rooms[one]]


def test_each_folder_says_which_file_to_read_first_and_each_layer_what_it_may_import():
    for path in PACKAGE.glob("*/**/__init__.py"):
        text = " ".join((ast.get_docstring(ast.parse(path.read_text(encoding="utf-8"))) or "").split())
        first = re.search(r"Read `(\S+)` first\.", text)
        assert first and (path.parent / first[1]).exists(), path
        assert "It may import" in text or path.parents[1] not in (PACKAGE, PACKAGE / "core"), path


@pytest.mark.essential
def test_a_program_with_steps_loads_nothing_of_run_or_of_testing():
    program = "import sys, taskgraph as tg\nfor _ in tg.steps(2): pass\nprint(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert "taskgraph.loops.steps.api" in done.stdout.split()
    assert not re.findall(r"taskgraph\.(?:loops\.run|testing)\b\S*", done.stdout)


def test_a_graph_loads_nothing_of_the_loops_but_what_watches_a_script_from_the_import_on():
    program = """
import sys, taskgraph as tg
class Idle(tg.Task):
    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: None)
job = tg.Job("idle", num_tasks=1, epochs=2)
job.set_task_builder(lambda task_id: Idle())
job.start()
print(*sys.modules)
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    loaded = set(done.stdout.split())
    assert not re.findall(r"taskgraph\.(?:loops\.steps|loops\.run|testing)\b\S*", done.stdout)
    assert {"taskgraph.loops.outputs.at_import", "taskgraph.state.comparing.clocks"} <= loaded
    assert not loaded & {
        "taskgraph.loops.outputs.files",
        "taskgraph.loops.outputs.journal",
        "taskgraph.loops.resume.task_state",
    }


def test_a_graph_recovers_from_a_kill_without_the_other_kinds_of_program_and_the_commands(mpirun, tmp_path):
    left_out = shutil.ignore_patterns("loops", "training", "pools", "cli", "*.c")
    shutil.copytree(PACKAGE, tmp_path / "taskgraph", ignore=left_out)
    # The finder of an editable installation would supply the missing folders.
    (driver := tmp_path / "driver.py").write_text(f"""
import runpy, sys
sys.meta_path[:] = [finder for finder in sys.meta_path if "editable" not in repr(finder)]
import taskgraph
assert taskgraph.__file__.startswith({str(tmp_path)!r}) and "taskgraph.loops" not in sys.modules
sys.path.append({str(BATCH)!r})
runpy.run_path({str(BATCH / "as_graph.py")!r}, run_name="__main__")
""")
    env = {"TASKGRAPH_FAULTS": "kill rank=1 epoch=5", "TASKGRAPH_CHECKPOINT": str(tmp_path / "saved")}
    done = mpirun.run(driver, ranks=3, args=[10, 0], env=env)
    assert done.status == 0 and "rank 1 " in done.stderr, done.stderr
    assert set(re.findall("result.*", done.stdout)) == results(10)


def test_no_module_changes_the_process_when_it_is_imported():
    """That is the job of `prepare_process`. The calls that remain fill our own tables."""
    program = "import sys, taskgraph\nprint(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    paths = [path for name in set(done.stdout.split()) - {"taskgraph"} for path in modules().get(name, ())]
    statements = [one for path in paths if path.suffix == ".py" for one in ast.parse(path.read_bytes()).body]
    calls = [one.value for one in statements if isinstance(one, ast.Expr) and isinstance(one.value, ast.Call)]
    assert {ast.unparse(call.func) for call in calls} == {"adapt", "register", "watch_items"}


def test_no_two_classes_have_the_same_name():
    texts = (path.read_text(encoding="utf-8") for path in PACKAGE.rglob("*.py"))
    counts = Counter(name for text in texts for name in re.findall(r"^class ([A-Z]\w*)", text, re.MULTILINE))
    assert [name for name, count in counts.items() if count > 1] == ["Grid"]  # both are public


def test_only_the_options_read_variables_of_taskgraph():
    reads = re.compile(r"""\.get\("TASKGRAPH_|"TASKGRAPH_\w+" (not )?in |environ\["TASKGRAPH_\w+"\](?! =)""")
    assert not [path.name for path in PACKAGE.rglob("*.py") if reads.search(path.read_text(encoding="utf-8"))]


def test_the_engine_asks_what_a_program_needs_and_never_which_kind_it_is():
    asks_kind = re.compile(
        r"""is_graph|returns_result|config\.uses_steps|isinstance\(.*Definition"""
        r"""|([=!]=|\bis|\bin) \(?(OF_(GRAPHS|RUN|STEPS)|ProgramKind\.|"(tg\.)?(steps|run|graph)")"""
    )
    shared = [paths for module, paths in modules().items() if "." in module and LEVEL[layer(module)] <= LEVEL["launch"]]
    texts = {
        path: path.read_text(encoding="utf-8") for paths in shared for path in paths if "cpython" not in path.parts
    }
    assert not [f"{path.name}: {found[0]}" for path, text in texts.items() for found in asks_kind.finditer(text)]


def test_only_the_table_and_the_public_methods_name_a_collective():
    name = re.compile(rf'(?<!``)(?<!adapter, )"({"|".join(COLLECTIVES)})"')
    paths = [path for module, paths in modules().items() if "loops.run" not in module for path in paths]
    found = Counter(path.name for path in paths for _ in name.findall(path.read_text(encoding="utf-8")))
    public = [name for name in COLLECTIVES if hasattr(taskgraph.Context, name)]
    assert found == {"ids.py": len(COLLECTIVES), "context.py": len(COLLECTIVES), "repeats.pyx": len(public)}


def test_only_one_folder_analyzes_bytecode():
    others = [path for path in PACKAGE.rglob("*.py") if path.parent.name != "cpython"]
    others.remove(PACKAGE / "core" / "watch" / "frames.py")  # it only names the call that a rank is in
    assert not [path.name for path in others if re.search(r"\bdis\b|opname|instructions_of", path.read_text("utf-8"))]


LIBRARIES = PACKAGE / "adapters" / "libraries"
ADAPTERS = {path.stem for path in (*LIBRARIES.glob("[!_]*"), *PACKAGE.glob("loops/run/adapters/[!_]*"))}


def test_only_its_adapter_names_a_library():
    names = re.compile(
        rf"\b({'|'.join(ADAPTERS - {'mpi4py', 'rebound', *sys.stdlib_module_names})}|pytorch|pyplot|param_groups)\b",
        re.IGNORECASE,
    )
    others = [path for path in files_of_loops() if "adapters" not in path.parts]
    others = [path for path in others if path.name not in ("api.py", "job.py")]  # they tell users of libraries
    assert not [f"{path.name}: {name}" for path in others for name in names.findall(path.read_text(encoding="utf-8"))]


def test_no_module_imports_an_adapter():
    def adapter(module: str) -> str:
        return "".join(re.findall(r"^taskgraph\.(?:adapters\.libraries|loops\.run\.adapters)\.(\w+)", module))

    def shared(module: str) -> tuple[str, ...]:
        return ("_replay", "_compressed", "_schedules") if adapter(module) else ()

    pairs = [(module, one) for module, others in imports().items() for one in others]
    assert not [one for module, one in pairs if adapter(one) not in ("", adapter(module), *shared(module))]


def test_our_adapters_use_only_what_is_public():
    modules = taskgraph, taskgraph.adapters, taskgraph.adapters.arrays, taskgraph.adapters.loaders
    public = {name for module in modules for name in module.__all__}
    adapters = set(LIBRARIES.rglob("*.py")) - {LIBRARIES / "__init__.py"}
    assert not [
        f"{path.name}: {name or module}"
        for path in adapters
        for module, name in named(path)
        if module.startswith("taskgraph") and ".adapters.libraries." not in module and name not in public
    ]


def test_the_engine_does_not_know_the_trainer():
    users = {module for module, others in imports().items() if any(".training." in other for other in others)}
    assert {module for module in users if ".training." not in module} == {"taskgraph"}


def test_each_library_on_the_page_has_an_adapter():
    page = (
        (ROOT / "docs/reference/tested-libraries.md").read_text(encoding="utf-8").partition("| library | adapter |")[2]
    )
    named = set(re.findall(r"`(\w+)`", " ".join(re.findall(r"^\| (.*?) \|", page, re.MULTILINE))))
    assert "torch" in named
    assert named <= ADAPTERS


def test_nothing_in_the_package_imports_the_package_as_a_whole():
    assert not [module for module, others in imports().items() if "taskgraph" in others]


def test_imports_form_no_circle():
    graphlib.TopologicalSorter(imports()).prepare()


@pytest.mark.parametrize(
    ("suffix", "text", "expected"),
    [
        (".py", "def f():\n    from taskgraph.core.engine import worker", {("taskgraph.core.engine", "worker")}),
        (".py", "if True:\n    import taskgraph.config as c", {("taskgraph.config", "")}),
        (".py", "import taskgraph", {("taskgraph", "")}),
        (".py", "from ..core.engine import worker", {("taskgraph.core.engine", "worker")}),
        (".py", "from . import mpi", {("taskgraph._native", "mpi")}),
        (".pyx", "from taskgraph.core.engine cimport worker", {("taskgraph.core.engine", "worker")}),
        (".pyx", "cdef f():\n    from .message cimport Message, Head as H", {
            ("taskgraph._native.message", "Message"), ("taskgraph._native.message", "Head")}),
        (".pxd", "cimport numpy as np, taskgraph._native.slots", {("numpy", ""), ("taskgraph._native.slots", "")}),
    ],
)  # fmt: skip
def test_imports_are_seen_wherever_they_stand(tmp_path, monkeypatch, suffix, text, expected):
    monkeypatch.setitem(globals(), "ROOT", tmp_path)
    path = (tmp_path / "taskgraph" / "_native" / "some").with_suffix(suffix)
    path.parent.mkdir(parents=True)
    path.write_text(text)
    assert named(path) == expected
