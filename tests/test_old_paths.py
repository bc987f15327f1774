"""What users have pickled with an earlier release names the modules of that release."""

from __future__ import annotations

import importlib
import pickle

import pytest

import taskgraph as tg
from taskgraph import old_paths

IN_FA7803D = {
    "taskgraph.job": [tg.Job],
    "taskgraph.loop.run.api": [tg.run],
    "taskgraph.loop.run.comm.communicator": [tg.Comm],
    "taskgraph.loop.state.register": [tg.Marker, tg.register, tg.scratch],
    "taskgraph.loop.steps.api": [tg.steps, tg.on_commit],
    "taskgraph.program.context": [tg.Context],
    "taskgraph.program.task": [tg.Task],
    "taskgraph.program.topology": [tg.topology.Ring, tg.topology.Static, tg.topology.Tree],
    "taskgraph.runtime.checkpoints.loading": [tg.load_checkpoint],
}


@pytest.mark.parametrize("module", IN_FA7803D)
def test_a_pickle_that_names_an_old_module_finds_the_same_object(module):
    for value in IN_FA7803D[module]:
        assert pickle.loads(f"c{module}\n{value.__name__}\n.".encode()) is value


def test_a_topology_that_fa7803d_has_pickled_loads():
    pickled = b"\x80\x04\x950\x00\x00\x00\x00\x00\x00\x00\x8c\x1ataskgraph.program.topology"
    pickled += b"\x94\x8c\x04Tree\x94\x93\x94)\x81\x94]\x94K\x03ab."
    assert pickle.loads(pickled) == tg.topology.Tree(3)


def test_each_new_path_exists():
    for new in filter(None, [*old_paths._FILES.values(), *old_paths._FOLDERS.values()]):
        assert importlib.util.find_spec(f"taskgraph.{new}") is not None, new


@pytest.mark.parametrize("name", ["taskgraph.absent", "taskgraph.program.absent", "taskgraph.loop.absent"])
def test_a_module_that_never_existed_is_not_found(name):
    with pytest.raises(ModuleNotFoundError, match=name):
        importlib.import_module(name)
