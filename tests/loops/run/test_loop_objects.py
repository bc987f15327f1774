"""What the tasks of a process would share: objects of libraries, caches, modules and the working directory."""

from __future__ import annotations

import ctypes
import functools
import importlib
import os
import sys
from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import scipy.sparse as sp

import taskgraph as tg
from taskgraph.loops.run import scheduler

STEPS = 6


@pytest.fixture
def queues(monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "state" / "corpus" / "site-packages")
    return importlib.import_module("queues")


def test_an_object_whose_copies_are_of_another_class_is_refused(queues):
    def program(comm):
        length = queues.make_class()()
        for _ in comm.steps(STEPS):
            length = length or None

    with pytest.raises(tg.UsageError, match="length is .* a copy of this Quantity would have a different class"):
        tg.run(program, tasks=1, progress="off")


class Model:
    pass


@pytest.mark.usefixtures("queues")
def test_a_library_goes_on_numbering_the_agents_of_a_model():
    numbered = importlib.import_module("numbered")

    def program(comm):
        model = Model()
        agents = [numbered.Agent(model)]
        for _ in comm.steps(STEPS):
            agents = [agents[-1], numbered.Agent(model)]
        return agents[-1].number

    assert tg.run(program, tasks=2, progress="off", rehearse=1) == STEPS + 1


# ---- what the tasks of a process would share ----

GRAPH, MATRIX = nx.karate_club_graph(), sp.random(9, 9, 0.5, format="csr", random_state=1) + sp.eye(9)
TIMES = pd.DataFrame({"v": range(20)}, index=pd.date_range("2020", "2021", periods=20))


class Grid:
    @functools.cached_property
    def points(self):
        return np.arange(4)


GRID = Grid()
NAMES = {id(GRID): "grid"}
UNITS = []


def reads_constants(comm):
    total = 0.0
    for _ in comm.steps(STEPS):
        total += GRAPH.degree[0] + len(GRAPH.edges) + len(nx.shortest_path(GRAPH, 0, 33)) + GRID.points.sum()
        total += MATRIX[1].sum() + MATRIX.max() + MATRIX.has_sorted_indices
        total += len(NAMES[id(GRID)]) + UNITS[0].parse(f"{total}")
        total += TIMES.loc["2020-03"].v.sum() + len(TIMES.resample("ME").sum())
        comm.barrier()
    return total


@pytest.mark.slow
def test_what_a_library_computes_once_is_no_change(queues):
    UNITS[:] = [queues.Units()]
    once = tg.run(reads_constants, tasks=1, progress="off")
    assert tg.run(reads_constants, tasks=2, progress="off", rehearse=1) == once


@functools.cache
def generator(seed):
    return np.random.default_rng(seed)


def a_generator_in_a_cache(comm):
    for _ in comm.steps(STEPS):
        generator(comm.rank).random()


def test_a_cached_object_that_the_loop_changes_is_refused(monkeypatch):
    monkeypatch.setattr(scheduler, "SHORTEST_S", 0.0)
    with pytest.raises(tg.UsageError, match=r"global generator\(\.\.\.\).* is changed by the loop"):
        tg.run(a_generator_in_a_cache, tasks=2, progress="off")


@pytest.mark.slow
@pytest.mark.parametrize("rehearse", [0, 1])
def test_the_state_of_a_module_that_a_step_imports_is_kept_too(tmp_path, monkeypatch, rehearse):
    def program(comm):
        for step in comm.steps(STEPS):
            if step > 1:
                import imported_late

                imported_late.count()
        return comm.gather(imported_late.calls)

    (tmp_path / "imported_late.py").write_text("calls = 0\ndef count():\n    global calls\n    calls += 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "imported_late", raising=False)
    assert tg.run(program, tasks=2, progress="off", rehearse=rehearse) == [STEPS - 2] * 2


def test_the_address_of_an_array_is_refused():
    def program(comm):
        state = np.zeros(4)
        address = state.ctypes.data
        for step in comm.steps(STEPS):
            ctypes.c_double.from_address(address).value += step
        return state

    with pytest.raises(tg.UsageError, match="address is the address of an array"):
        tg.run(program, tasks=1, progress="off")


@pytest.mark.slow
@pytest.mark.parametrize("rehearse", [0, 1])
def test_each_task_has_its_own_working_directory(tmp_path, monkeypatch, rehearse):
    def program(comm):
        os.makedirs(f"run{comm.rank}", exist_ok=True)
        os.chdir(f"run{comm.rank}")
        for step in comm.steps(STEPS):
            Path(f"step{step}").write_text(f"{comm.rank}")
            comm.barrier()
            if step == 2:
                os.makedirs("later", exist_ok=True)
                os.chdir("later")

    monkeypatch.chdir(tmp_path)
    tg.run(program, tasks=2, progress="off", rehearse=rehearse)
    assert Path.cwd() == tmp_path
    for rank in range(2):
        made = {f"{path.relative_to(tmp_path / f'run{rank}')}" for path in (tmp_path / f"run{rank}").rglob("step*")}
        assert made == {"step0", "step1", "step2", "later/step3", "later/step4", "later/step5"}


def test_a_restarted_function_must_reach_its_loop_again(tmp_path):
    def program(comm):
        result = tmp_path / f"{comm.rank}"
        if os.access(result, os.F_OK):  # taskgraph does not see it
            return
        for step in comm.steps(STEPS):
            result.write_text(f"{step}")

    with pytest.raises(tg.UsageError, match="ended before it reached the loop in which it was"):
        tg.run(program, tasks=1, progress="off", rehearse=1)
