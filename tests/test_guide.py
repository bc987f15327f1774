"""The guides name every option and topology, and their programs run."""

from __future__ import annotations

import re
from dataclasses import MISSING, fields
from pathlib import Path

import pytest

import taskgraph as tg
from taskgraph.config import Config

LOOPS, GRAPHS, OPTIONS, FROM_MPI4PY = (
    (Path(__file__).resolve().parent.parent / "docs" / name).read_text(encoding="utf-8")
    for name in ("loops.md", "graphs.md", "options.md", "from-mpi4py.md")
)


def rows(page):
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in page.splitlines() if line[:1] == "|"]


def first_block(page, language):
    return re.search(rf"```{language}\n(.*?)```", page, re.DOTALL).group(1)


def test_the_page_of_options_has_every_option_with_its_default():
    options = {name: row[1].strip("`") for row in rows(OPTIONS) for name in re.findall(r"`(\w+)`", row[0])}
    defaults = {field.name: "" if field.default is MISSING else repr(field.default) for field in fields(Config)}
    assert {name: options.get(name) for name in defaults} == defaults


@pytest.mark.parametrize(
    ("topology", "tasks"),
    [
        (tg.topology.Tree(2), 4),
        (tg.topology.Star(0), 4),
        (tg.topology.Ring(), 4),
        (tg.topology.Full(), 4),
        (tg.topology.Grid((2, 2)), 4),
        (tg.topology.Hypercube(), 4),
    ],
    ids=lambda value: type(value).__name__,
)
def test_the_guide_to_graphs_names_the_linkages_of_a_topology(topology, tasks):
    (row,) = [row for row in rows(GRAPHS) if row[0].startswith(f"`{type(topology).__name__}(")]
    assert set(topology.linkages(tasks)) >= set(re.findall(r"`([-+\w]+)`", row[1]))
    assert len(re.findall(r"`([-+\w]+)`", row[1])) >= min(len(topology.linkages(tasks)), 5)


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("heading", ["# Graph programs", "## Neighbors"])
def test_a_program_of_the_guide_to_graphs_prints_what_the_guide_shows(mpirun, heading):
    section = GRAPHS[GRAPHS.index(heading) :]
    done = mpirun.run(first_block(section, "python"), ranks=4)
    assert done.stdout == first_block(section, "console").splitlines(keepends=True)[-1], done


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(("ranks", "env"), [(4, {}), (1, {"TASKGRAPH_REHEARSE": "1"})], ids=["once", "1600 restarts"])
def test_the_program_of_the_guide_to_loops_prints_what_the_guide_shows(mpirun, ranks, env):
    done = mpirun.run(first_block(LOOPS, "python"), ranks=ranks, env=env, timeout_s=240)
    assert done.stdout == first_block(LOOPS, "console").partition("\n")[2], done


@pytest.mark.soak
def test_a_program_of_mpi4py_prints_the_same_after_the_changes_that_the_page_shows(mpirun):
    program, changes = first_block(FROM_MPI4PY, "python"), first_block(FROM_MPI4PY, "diff")
    ported = program
    for old, new in re.findall(r"((?:^-.*\n)+)((?:^\+.*\n)+)", changes, re.MULTILINE):
        assert old.replace("-", "", 1) in ported
        ported = ported.replace(old.replace("-", "", 1), new.replace("+", "", 1))
    before, after = mpirun.run(program, ranks=4), mpirun.run(ported, ranks=4)
    assert before.stdout == after.stdout == first_block(FROM_MPI4PY, "console").partition("\n")[2], (before, after)
