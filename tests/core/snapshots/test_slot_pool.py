"""A large state gets its slots in the background, and no more of them than it needs."""

from __future__ import annotations

import time

import numpy as np
import pytest

from taskgraph.core.snapshots import slot_space
from taskgraph.core.snapshots.slot_file import Form
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.core.snapshots.snapshot_writer import SnapshotWriter
from taskgraph.errors import UsageError

MIB = 1 << 20
STATE = 20 * MIB


@pytest.fixture
def slots(tmp_path):
    return SlotDir.create(tmp_path / "slots")


@pytest.fixture
def writer(slots):
    writer = SnapshotWriter(slots, 0, Form.of({"step": b""}, is_open=True))
    yield writer
    writer.close()


def until(is_done):
    deadline = time.monotonic() + 60
    while not is_done():
        assert time.monotonic() < deadline
        time.sleep(0.005)


def states_in(slots):
    return sum(512 * path.stat().st_blocks for path in slots.path.glob("slots-*")) / STATE


def save(slots, writer, boundary, *, commits=True):
    until(lambda: writer.pool.is_ready(STATE))
    before = states_in(slots)
    written = writer.write(boundary, 0, [b"step", np.full(STATE, boundary, np.uint8)])
    assert states_in(slots) <= before
    if commits:
        slots.free_below(boundary, 0)
    return written.held


def test_snapshots_take_turns_in_two_slots_that_are_there_before_them(slots, writer):
    assert not writer.pool.is_ready(STATE)
    for boundary in range(5):
        held = save(slots, writer, boundary)
    assert 2 < states_in(slots) < 2.2
    assert bytes(slots.view(held)[1][-3:]) == b"\4\4\4"


def test_a_third_slot_is_given_back_when_it_is_no_longer_needed(slots, writer):
    for boundary in range(3):
        save(slots, writer, boundary, commits=False)
    assert states_in(slots) > 3
    for boundary in range(3, 6):
        slots.free_below(boundary - 1, 0)
        save(slots, writer, boundary)
    until(lambda: states_in(slots) < 2.2)


def test_a_copy_in_a_free_slot_is_not_overwritten_while_it_lives(slots, writer):
    array = np.asfortranarray(np.arange(STATE // 8.0).reshape(4, -1))
    assert writer.pool.copy([array]) is None
    save(slots, writer, 0)
    save(slots, writer, 1)
    (copy,) = writer.pool.copy([array])
    assert states_in(slots) < 2.2
    for boundary in (2, 3):
        save(slots, writer, boundary)
    assert np.array_equal(copy, array)
    assert copy.flags.f_contiguous


def test_the_tasks_of_a_host_are_refused_if_they_do_not_fit_together(slots, monkeypatch):
    monkeypatch.setattr(slot_space, "free_bytes", lambda directory: 300 * MIB)
    slot_space.claim_space(slots.path, 0, 100 * MIB, 2)
    with pytest.raises(
        UsageError, match=r"task 1 takes 100 MiB.* 200 MiB for 2 snap.* 400 MiB .* room for 300 MiB of "
    ):
        slot_space.claim_space(slots.path, 1, 100 * MIB, 2)


def test_what_a_task_may_need_takes_no_room_from_another(slots, monkeypatch):
    monkeypatch.setattr(slot_space, "free_bytes", lambda directory: 300 * MIB)
    slot_space.claim_space(slots.path, 0, 100 * MIB, 2, is_certain=False)
    slot_space.claim_space(slots.path, 1, 100 * MIB, 2)
    with pytest.raises(UsageError, match="400 MiB with those of its other tasks"):
        slot_space.claim_space(slots.path, 1, 100 * MIB, 2, is_certain=False)


def test_a_resume_counts_the_variables_to_come_and_not_the_checkpoints_that_others_have_read(slots, monkeypatch):
    left = iter([600 * MIB, 500 * MIB, 400 * MIB])
    monkeypatch.setattr(slot_space, "available_memory", lambda: next(left))
    monkeypatch.setattr(slot_space, "_is_in_memory", lambda directory: True)
    for task in (0, 1):
        slot_space.claim_space_to_resume(slots.path, task, 100 * MIB, 100 * MIB)
    with pytest.raises(UsageError, match=r"600 MiB with those of its other tasks, but only 300 MiB of the job's mem"):
        slot_space.claim_space_to_resume(slots.path, 2, 100 * MIB, 100 * MIB)


def test_the_last_snapshot_serves_as_a_copy_beyond_its_commit(slots, writer):
    array = np.full(STATE, 7, np.uint8)
    writer.write(0, 0, [b"step", array])
    assert writer.pool.saved([array.copy()]) is None
    (copy,) = writer.pool.saved([array])
    assert states_in(slots) < 1.1
    for boundary in (1, 2, 3):
        save(slots, writer, boundary)
    assert np.array_equal(copy, array)
