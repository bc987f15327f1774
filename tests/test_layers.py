"""Imports point one way, at any depth: inside functions, in stubs and in Cython too."""

from __future__ import annotations

import ast
import functools
import graphlib
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

import taskgraph

ROOT = Path(__file__).resolve().parent.parent
PACKAGE = ROOT / "taskgraph"

# The lowest first. What shares a line is one layer: its modules may import each other, but never in a circle.
LAYERS = (
    ("ids", "errors", "notices", "program_needs", "spelling", "config", "trace"),
    ("program",),
    ("protocol",),
    ("record",),
    ("_native",),
    ("backends",),
    ("runtime",),
    ("console",),
    ("base_job", "job"),
    ("loop",),
    ("adapters", "testing", "doctor", "report"),
    ("cli", "__main__"),
)
LEVEL = {name: level for level, names in enumerate(LAYERS) for name in names}

# The same within `taskgraph.runtime`.
PARTS = (
    "state",
    "host",
    "worker",
    "checkpoints",
    "sidecar",
    "keeper",
    "start",
    "probes",
    "watch",
    "rank",
    "supervisor",
    "pod",
)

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
        # What is taken may be a module itself, as in "from taskgraph.program import topology", or an attribute.
        names = {
            f"{start}.{taken}" if f"{start}.{taken}" in known else start
            for path in paths
            for start, taken in named(path)
            if start.split(".")[0] == "taskgraph"
        }
        graph[module] = names - {module}
    return graph


def layer(module: str) -> str:
    return module.split(".")[1]


def test_every_module_has_its_layer():
    assert {layer(module) for module in modules() if "." in module} <= set(LEVEL)


def test_no_module_imports_one_of_a_higher_layer():
    upwards = [
        f"{module} imports {other}"
        for module, others in imports().items()
        for other in others
        if "." in module and "." in other and LEVEL[layer(other)] > LEVEL[layer(module)]
    ]
    assert not upwards


def test_no_part_of_run_imports_a_higher_one():
    def level(module: str) -> int:
        parts = module.split(".")
        return PARTS.index(parts[2]) if len(parts) > 3 else len(PARTS)  # `alone` uses all of them

    graph = {module: others for module, others in imports().items() if module.startswith("taskgraph.runtime.")}
    assert {module.split(".")[2] for module in graph if module.count(".") > 2} == set(PARTS)
    upwards = [
        f"{module} imports {other}"
        for module, others in graph.items()
        for other in others
        if other in graph and level(other) > level(module)
    ]
    assert not upwards


# The same within `taskgraph.loop`. Its last two parts do not import each other.
PARTS_OF_LOOP = {"cpython": 0, "state": 1, "adapters": 2, "resume": 2, "steps": 3, "run": 3}


def test_no_part_of_loop_imports_a_higher_one_or_its_equal():
    graph = {one: others for one, others in imports().items() if one.startswith("taskgraph.loop.")}
    pairs = {(one, other) for one, others in graph.items() for other in others if other in graph}
    parts = {pair: [module.split(".")[2] for module in pair] for pair in pairs}
    assert not [
        pair for pair, (own, used) in parts.items() if own != used and PARTS_OF_LOOP[used] >= PARTS_OF_LOOP[own]
    ]


@pytest.mark.essential
def test_a_program_with_steps_loads_nothing_of_run_or_of_testing():
    program = "import sys, taskgraph as tg\nfor _ in tg.steps(2): pass\nprint(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
    assert "taskgraph.loop.steps.api" in done.stdout.split()
    assert not re.findall(r"taskgraph\.(?:loop\.run|testing)\b\S*", done.stdout)


def test_no_two_classes_have_the_same_name():
    texts = (path.read_text(encoding="utf-8") for path in PACKAGE.rglob("*.py"))
    counts = Counter(name for text in texts for name in re.findall(r"^class ([A-Z]\w*)", text, re.MULTILINE))
    assert [name for name, count in counts.items() if count > 1] == ["Grid"]  # both are public


def test_only_the_options_read_variables_of_taskgraph():
    reads = re.compile(r"""\.get\("TASKGRAPH_|"TASKGRAPH_\w+" (not )?in |environ\["TASKGRAPH_\w+"\](?! =)""")
    assert not [path.name for path in PACKAGE.rglob("*.py") if reads.search(path.read_text(encoding="utf-8"))]


def test_only_one_part_of_loop_reads_bytecode():
    others = [path for path in (PACKAGE / "loop").rglob("*.py") if path.parent.name != "cpython"]
    assert not [path.name for path in others if re.search(r"\bdis\b|opname|instructions_of", path.read_text("utf-8"))]


ADAPTERS = {path.stem for path in (PACKAGE / "loop").rglob("adapters/[!_]*")}


def test_only_its_adapter_names_a_library():
    names = re.compile(
        rf"\b({'|'.join(ADAPTERS - {'mpi4py', 'rebound', *sys.stdlib_module_names})}|pytorch|pyplot|param_groups)\b",
        re.IGNORECASE,
    )
    others = [path for path in (PACKAGE / "loop").rglob("*.py") if "adapters" not in path.parts]
    others = [path for path in others if path.name not in ("api.py", "job.py")]  # they tell users of libraries
    assert not [f"{path.name}: {name}" for path in others for name in names.findall(path.read_text(encoding="utf-8"))]


def test_no_module_imports_an_adapter():
    def adapter(module: str) -> str:
        return module.removeprefix("taskgraph.").partition(".adapters.")[2].partition(".")[0]

    def shared(module: str) -> tuple[str, ...]:
        return ("_replay", "_compressed") if adapter(module) else ()

    pairs = [(module, one) for module, others in imports().items() for one in others]
    assert not [one for module, one in pairs if adapter(one) not in ("", adapter(module), *shared(module))]


def test_our_adapters_use_only_what_is_public():
    modules = taskgraph, taskgraph.adapters, taskgraph.adapters.arrays, taskgraph.adapters.loaders
    public = {name for module in modules for name in module.__all__}
    adapters = set((PACKAGE / "loop" / "adapters").rglob("*.py")) - {PACKAGE / "loop" / "adapters" / "__init__.py"}
    assert not [
        f"{path.name}: {name or module}"
        for path in adapters
        for module, name in named(path)
        if module.startswith("taskgraph") and ".loop.adapters." not in module and name not in public
    ]


def test_each_library_on_the_page_has_an_adapter():
    page = (ROOT / "docs" / "libraries.md").read_text(encoding="utf-8").partition("| library | adapter |")[2]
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
        (".py", "def f():\n    from taskgraph.runtime import worker", {("taskgraph.runtime", "worker")}),
        (".py", "if True:\n    import taskgraph.job as j", {("taskgraph.job", "")}),
        (".py", "import taskgraph", {("taskgraph", "")}),
        (".py", "from ..runtime import worker", {("taskgraph.runtime", "worker")}),
        (".py", "from . import mpi", {("taskgraph._native", "mpi")}),
        (".pyx", "from taskgraph.runtime cimport worker", {("taskgraph.runtime", "worker")}),
        (".pyx", "cdef f():\n    from .message cimport Message, Head as H", {
            ("taskgraph._native.message", "Message"), ("taskgraph._native.message", "Head")}),
        (".pxd", "cimport numpy as np, taskgraph.protocol.commit", {("numpy", ""), ("taskgraph.protocol.commit", "")}),
    ],
)  # fmt: skip
def test_imports_are_seen_wherever_they_stand(tmp_path, monkeypatch, suffix, text, expected):
    monkeypatch.setitem(globals(), "ROOT", tmp_path)
    path = (tmp_path / "taskgraph" / "_native" / "some").with_suffix(suffix)
    path.parent.mkdir(parents=True)
    path.write_text(text)
    assert named(path) == expected
