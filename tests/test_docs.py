"""The pages for maintainers name files, functions and rules that exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from taskgraph.trace import PHASES
from tests.simulator.mutations import MUTATIONS

ROOT = Path(__file__).resolve().parent.parent
ARCHITECTURE, PROTOCOL = (
    (ROOT / "docs" / "internals" / name).read_text(encoding="utf-8") for name in ("architecture.md", "protocol.md")
)
PAGES = pytest.mark.parametrize("page", [ARCHITECTURE, PROTOCOL], ids=["architecture", "protocol"])

NAMED = re.compile(r"`([\w/]+\.pyx?): ([\w.]+)`")
FILE = re.compile(r"`((?:\w+/)+\w+\.\w+|(?:\w+/)+)`")
DEFINITION = re.compile(r"( *)(?:(?:cdef )?class (\w+)|(?:def|cdef|cpdef)\b[^(=\n]*?(\w+)\()")


def definitions(path: Path) -> set[str]:
    """Return the classes, functions and methods of a file; the latter as `Class.method`."""
    names, owner = set(), ""
    for line in path.read_text(encoding="utf-8").splitlines():
        if found := DEFINITION.match(line):
            indent, a_class, function = found.groups()
            if not indent:
                owner = a_class or ""
            names.add(a_class or (f"{owner}.{function}" if indent else function))
    return names


@PAGES
def test_every_function_that_a_page_names_exists(page):
    named = NAMED.findall(page)
    assert named
    assert not [f"{file}: {name}" for file, name in named if name not in definitions(ROOT / "taskgraph" / file)]


@PAGES
def test_every_file_that_a_page_names_exists(page):
    files = FILE.findall(page)
    assert files
    assert not [file for file in files if not any((base / file).exists() for base in (ROOT, *PACKAGES))]


PACKAGES = (ROOT / "taskgraph", ROOT / "taskgraph" / "core" / "engine")


def test_the_table_of_layers_has_every_package():
    packages = {path.parent.name for path in (ROOT / "taskgraph").glob("*/__init__.py")}
    assert packages == set(re.findall(r"^\| `(\w+)/` \|", ARCHITECTURE, re.MULTILINE))


@pytest.mark.parametrize("name", MUTATIONS)
def test_the_page_of_the_protocol_has_every_rule_of_the_simulator(name):
    mutation = MUTATIONS[name]
    (row,) = [line for line in PROTOCOL.splitlines() if re.search(rf"[ .]{name}`.* \| {mutation.seed} \|$", line)]
    rules = [rule.__name__ for rule in mutation.instead if rule.__module__.startswith("taskgraph.")]
    assert not [rule for rule in rules if f": {rule}`" not in row]


@pytest.mark.parametrize("phase", PHASES)
def test_the_page_of_faults_has_every_point(phase):
    page = (ROOT / "docs/running/faults.md").read_text(encoding="utf-8")
    (row,) = [line for line in page.splitlines() if line.startswith(f"| `{phase}` |")]
    assert not [point for point in PHASES[phase] if f"`{point}`" not in row]


def anchors(page: Path) -> list[str]:
    """Return the anchors that GitHub gives the headings of a page."""
    headings = re.findall(r"^#+ (.*)", page.read_text(encoding="utf-8"), re.MULTILINE)
    return [re.sub(r"[^\w -]", "", heading.strip().lower()).replace(" ", "-") for heading in headings]


@pytest.mark.parametrize("path", [*ROOT.glob("*.md"), *ROOT.glob("docs/*/*.md")], ids=lambda path: path.name)
def test_every_link_within_the_project_leads_somewhere(path):
    broken = []
    for link in re.findall(r"\]\((?!https?:)([^)\s]+)\)", path.read_text(encoding="utf-8")):
        file, _, part = link.partition("#")
        target = path.parent / file if file else path
        if not target.exists() or (part and part not in anchors(target)):
            broken.append(link)
    assert not broken
