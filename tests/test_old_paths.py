"""What users have pickled with an earlier release names the modules of that release."""

from __future__ import annotations

import importlib

import pytest

import taskgraph as tg
from taskgraph import old_paths
from taskgraph._native.channels.channel import InboundChannel
from taskgraph.core.checkpoints.loading import Checkpoint
from taskgraph.core.tasks.pickled_names import load_stored
from taskgraph.loops.run.comm.communicator import Grid
from taskgraph.pools.keys import KeyPickler
from taskgraph.state.finding.digest import checksum

RELEASED = {
    # fa7803d
    "taskgraph.job": [tg.Job],
    "taskgraph.loop.run.api": [tg.run],
    "taskgraph.loop.run.comm.communicator": [tg.Comm],
    "taskgraph.loop.state.register": [tg.Marker, tg.register, tg.scratch],
    "taskgraph.loop.steps.api": [tg.steps, tg.on_commit],
    "taskgraph.program.context": [tg.Context],
    "taskgraph.program.task": [tg.Task],
    "taskgraph.program.topology": [tg.topology.Ring, tg.topology.Static, tg.topology.Tree],
    "taskgraph.runtime.checkpoints.loading": [tg.load_checkpoint],
    # d683c4f
    "taskgraph.checkpoints.loading": [tg.load_checkpoint, Checkpoint],
    "taskgraph.rank.base_job": [tg.TaskBuilder],
    "taskgraph.run_loop.api": [tg.run],
    "taskgraph.run_loop.comm.communicator": [tg.Comm, Grid],
    "taskgraph.steps_loop.api": [tg.steps, tg.protect],
    "taskgraph.tasks.task": [tg.Task],
}


@pytest.mark.parametrize("module", RELEASED)
def test_a_pickle_that_names_an_old_module_finds_the_same_object(module):
    for value in RELEASED[module]:
        assert load_stored(f"c{module}\n{value.__name__}\n.".encode()) is value


def test_a_topology_that_fa7803d_has_pickled_loads():
    pickled = b"\x80\x04\x950\x00\x00\x00\x00\x00\x00\x00\x8c\x1ataskgraph.program.topology"
    pickled += b"\x94\x8c\x04Tree\x94\x93\x94)\x81\x94]\x94K\x03ab."
    assert load_stored(pickled) == tg.topology.Tree(3)


def test_a_compiled_class_has_its_old_module_in_pickles_and_in_digests():
    assert load_stored(b"ctaskgraph._native.channel\nInboundChannel\n.") is InboundChannel
    assert old_paths.name_in_digests(InboundChannel.__module__) == "taskgraph._native.channel"


def test_a_subclass_of_the_trainer_has_its_old_bases_in_digests():
    bases = ["Job", "GraphJob", "BaseJob", "object"]
    assert old_paths.bases_in_digests(type("Own", (tg.Trainer,), {})) == ["Own", "Trainer", *bases]
    assert old_paths.bases_in_digests(type("Own", (tg.Job,), {})) == ["Own", *bases]


def test_each_old_path_leads_to_a_module():
    for old in (
        *old_paths._AFTER_FA7803D,
        *old_paths._AFTER_D683C4F,
        *old_paths._AFTER_934E075,
        *old_paths._AFTER_92A4A80,
    ):
        assert importlib.util.find_spec(old_paths.current_name(f"taskgraph.{old}")) is not None, old


@pytest.mark.parametrize(
    ("value", "key"),
    [(tg.load_checkpoint, "d6c908e5f3095c665dd11df34fd44512"), (tg.Task, "d52e57d0f3e86c67b8c8c71b9c9a5161")],
)
def test_a_call_of_a_pool_that_names_a_moved_object_has_the_key_that_d683c4f_recorded(value, key):
    assert KeyPickler(id).digest(value).hex() == key


@pytest.mark.parametrize("name", ["taskgraph.absent", "taskgraph.program.absent", "taskgraph.loop.absent"])
def test_a_module_that_never_existed_is_not_found(name):
    with pytest.raises(ModuleNotFoundError):
        load_stored(f"c{name}\nTask\n.".encode())


def test_a_variable_that_holds_a_moved_class_has_the_checksum_that_d683c4f_stored():
    assert checksum(tg.Comm) == 5715105988095058578


def test_a_text_of_the_user_that_looks_like_one_of_our_modules_keeps_its_own_key():
    texts = "taskgraph.core.tasks.task", "taskgraph.tasks.task"
    assert len({KeyPickler(id).digest(text) for text in texts}) == 2
