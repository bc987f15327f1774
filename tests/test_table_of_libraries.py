"""The table of tested programs says what `make libraries-test` does."""

from __future__ import annotations

import re

from tests.helpers.pages import ROOT
from tests.libraries.test_programs import CASES, PROGRAMS

ROWS = re.findall(
    r"(?m)^\| `(\w+)` \| `(\w+)` \| (.+?) \| (\d+): .* \| (.+?) \|$",
    (ROOT / "docs/reference/tested-libraries.md").read_text(),
)


def test_each_program_has_a_row():
    assert sorted(row[0] for row in ROWS) == sorted(path.stem for path in PROGRAMS.glob("*.py"))


def test_a_row_has_the_installed_version_the_changed_lines_and_the_verdict():
    for name, package, version, changed, result in ROWS:
        lines = (PROGRAMS / f"{name}.py").read_text().splitlines()
        assert int(changed) == sum("# added" in line or "tg.steps(" in line for line in lines), name
        assert re.search(rf"{package}==?{re.escape(version)}", (ROOT / "Makefile").read_text()), name
        assert (name in CASES) != ("NOT PROTECTED" in result), name


def test_a_recipe_on_the_page_has_the_lines_of_its_tested_program():
    recipes = re.findall(r"(?s)```diff\n(.*?)```", (ROOT / "docs/reference/tested-libraries.md").read_text())
    for name, recipe in zip(["meep_waveguide", "neuron_cell"], recipes, strict=True):
        added = re.findall(r"(?m)^(?!import)(.*)  # added$", (PROGRAMS / f"{name}.py").read_text())
        assert [line[1:] for line in recipe.splitlines()] == added
