"""A backup receives a long copy into its slot, between the slots of two real hosts."""

import tempfile
from pathlib import Path

import numpy as np
import pytest

from taskgraph.core.snapshots.long_copies import LongCopies, in_messages
from taskgraph.core.snapshots.slot_file import Form
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.core.snapshots.snapshot_writer import SnapshotWriter
from taskgraph.errors import ProtocolFault
from taskgraph.thresholds import BLOCK_BYTES as BLOCK

BLOCKS = 1200


class Pair:
    def __init__(self, path):
        self.state = np.arange(BLOCKS * BLOCK // 8 - 3.0)
        form = Form.of({"u": self.state})
        self.home, self.other = SlotDir.create(path / "home"), SlotDir.create(path / "other")
        self.primary = SnapshotWriter(self.home, 0, form, reserves=False)
        self.backup = SnapshotWriter(self.other, 0, Form.opaque(form.digest), reserves=False)
        self.copies = LongCopies(lambda head: self.backup.begin_copy(head, 0, 2))

    def send(self, boundary):
        """Send the changes of the state, up to their last part."""
        self.home.free_below(boundary - 1, 0)
        delta = self.primary.write(boundary, 0, [self.state]).delta()
        self.copies.announce(7, delta.head)
        for frames in in_messages(delta.frames):
            for target, frame in zip(self.copies.next_blocks(7), frames, strict=True):
                target[:] = frame
        return delta.head

    def store(self, head):
        """Store a copy. Return whether it had landed in its slot."""
        frames, landing = self.copies.arrived(7, head)
        stored, found = self.backup.apply(head, frames, 0, landing), np.empty_like(self.state)
        assert self.other.read(stored, [found]) == [] and np.array_equal(found, self.state)
        return landing is not None


@pytest.fixture
def pair(tmp_path):
    return Pair(tmp_path)


def test_changes_in_any_number_of_runs_land_in_two_slots(pair):
    for boundary, stride in enumerate([1, 2, 3, 500, 2]):
        pair.state[:: stride * BLOCK // 8] += 1
        pair.state[-1] += 1
        pair.other.free_below(boundary - 1, 0)
        assert pair.store(pair.send(boundary))
    assert pair.other.table.num_used == 2


def test_a_copy_that_finds_no_free_slot_is_stored_all_the_same(pair):
    landed = []
    for boundary in range(3):
        pair.state[:: 2 * BLOCK // 8] += 1
        pair.state[-1] += 1
        head = pair.send(boundary)
        pair.other.free_below(boundary - 1, 0)
        landed.append(pair.store(head))
    assert landed == [True, True, False] and pair.other.table.num_used == 2


def test_blocks_that_arrive_after_their_generation_reach_no_snapshot(pair):
    head = pair.primary.write(0, 0, [pair.state]).delta().head
    pair.copies.announce(7, head)
    (late,) = pair.copies.next_blocks(7)
    pair.copies.give_up()
    assert pair.copies.next_blocks(7) is None

    stored = pair.backup.apply(head, [pair.state.view(np.uint8)], 0)
    late[:] = 0
    assert pair.other.verify(stored) is None


def test_a_copy_that_overtakes_an_announced_one_is_a_fault(pair):
    pair.send(0)
    pair.state += 1
    with pytest.raises(ProtocolFault, match="rank 7 has announced a copy of snapshot 0 of task 0, and not sent it"):
        pair.store(pair.send(1))


def test_a_slot_that_can_never_be_begun_is_a_fault(pair, monkeypatch):
    held = pair.primary.write(0, 0, [pair.state]).held
    monkeypatch.setattr(pair.primary.pool, "ready", lambda lengths: held.slot)
    with pytest.raises(ProtocolFault, match="the slot for snapshot 1 of task 0 was taken"):
        pair.primary.write(1, 0, [pair.state])


def begin_landing(path, nbytes):
    """Return a backup, and the memory to which MPI writes a copy whose generation has just ended."""
    state = np.ones(nbytes, np.uint8)
    form = Form.of({"u": state})
    head = SnapshotWriter(SlotDir.create(path / "home"), 0, form).write(0, 0, [state]).delta().head
    backup = SnapshotWriter(SlotDir.create(path / "other"), 0, Form.opaque(form.digest), reserves=False)
    copies = LongCopies(lambda head: backup.begin_copy(head, 0, 2))
    copies.announce(7, head)
    (late,) = copies.next_blocks(7)
    copies.give_up()
    return backup, head, late


def test_a_short_landing_is_not_used_again_while_mpi_writes_to_it(tmp_path):
    backup, head, late = begin_landing(tmp_path, 40_000)
    stored = backup.apply(head, [np.ones(40_000, np.uint8)], 0)
    late[:] = 0
    assert SlotDir.open(tmp_path / "other").verify(stored) is None


def test_the_pages_that_mpi_touches_late_are_given_back_when_it_has_finished():
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory:
        _, _, late = begin_landing(Path(directory), 4 << 20)
        late[:] = 1
        del late
        assert 512 * Path(directory, "other", "slots-0").stat().st_blocks < 128 << 10
