"""A checkpoint leaves out what an earlier one contains, and gives the whole state all the same."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.checkpoints.blocks import BLOCK, BlockIndex, BlockRun, own_ranges, read_runs
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol.checkpoints import Name, base_for_next, to_remove
from taskgraph.errors import CheckpointDamaged
from tests.helpers.checkpointed import RUN, make, manifest_of

FIRST, SECOND, THIRD, FOURTH = (Name(boundary, RUN, 0) for boundary in (4, 8, 12, 16))
PART = st.lists(st.integers(0, 3), max_size=5).flatmap(
    lambda blocks: st.integers(1, 9).map(lambda last: b"".join(bytes([b]) * BLOCK for b in blocks)[: -BLOCK // last])
)
PARTS = st.lists(PART, max_size=4)


@given(PARTS, PARTS)
def test_every_byte_is_in_the_base_or_in_the_file_itself(before, now):
    runs = BlockIndex(before).find(BlockIndex(now))
    lengths = [len(part) for part in now]
    again = [bytearray(length) for length in lengths]
    for part, start, stop in own_ranges(lengths, runs):
        again[part][start:stop] = now[part][start:stop]
    for run in runs:
        data = before[run.base_part][run.base_block * BLOCK : (run.base_block + run.blocks) * BLOCK]
        again[run.part][run.block * BLOCK : run.block * BLOCK + len(data)] = data
    assert again == now
    assert read_runs(runs, lengths) == runs


@pytest.mark.parametrize(
    "runs", [[(1, 0, 1, 0, 0)], [(0, 0, 4, 0, 0)], [(0, 0, 0, 0, 0)], [(0, -1, 1, 0, 0)], [(0, 1, 2, 0, 0)] * 2]
)
def test_runs_that_no_file_can_have_are_refused(runs):
    with pytest.raises(ValueError, match="run of blocks"):
        read_runs(runs, [3 * BLOCK])


def state_of(step: int) -> dict:
    """Return a state of ten blocks, of which one changes in each step, and the place of another."""
    data = np.repeat(np.arange(9), BLOCK // 8)
    return {"data": np.roll(data, step * BLOCK // 8), "w": np.full(BLOCK // 8, 100 + step), "step": b"%d" % step}


def read(store, manifest):
    with store.open_task(manifest, 0) as reader:
        targets = [bytearray(length) for length in reader.head.lengths]
        reader.fill(targets)
    return [bytes(target) for target in targets]


def test_a_later_checkpoint_has_only_what_changed_and_reads_as_a_whole(tmp_path):
    store = CheckpointStore(str(tmp_path), "job")
    whole = make(store, [state_of(0)], FIRST)
    later = make(store, [state_of(3)], SECOND, base=FIRST)
    assert whole.sizes[0] > 10 * BLOCK
    assert later.sizes[0] < 2 * BLOCK
    again = CheckpointStore(str(tmp_path), "job")
    again.check(later)
    assert read(again, later) == [part.tobytes() for part in list(state_of(3).values())[:2]] + [b"3"]
    with again.open_task(later, 0) as reader:
        reader.verify()


def test_a_process_builds_on_a_base_that_another_has_written_unless_it_is_unreadable(tmp_path):
    store = CheckpointStore(str(tmp_path), "job")
    make(CheckpointStore(str(tmp_path), "job"), [state_of(0)], FIRST)
    later = make(store, [state_of(1)], SECOND, base=FIRST)
    assert later.sizes[0] < 2 * BLOCK
    assert read(store, later)[0] == state_of(1)["data"].tobytes()
    (tmp_path / "job" / str(FIRST) / "task-0").write_bytes(b"")
    assert make(store, [state_of(1)], THIRD, base=FIRST).sizes[0] > 10 * BLOCK


def test_the_whole_state_is_written_where_most_of_it_has_changed_and_is_a_base_itself(tmp_path):
    store = CheckpointStore(str(tmp_path), "job")
    make(store, [state_of(0)], FIRST)
    other = {"data": np.random.default_rng(0).random(BLOCK)}
    make(store, [other], SECOND, base=FIRST)
    assert not store.has_changes(SECOND)
    make(store, [other], THIRD, base=SECOND)
    make(store, [state_of(1)], FOURTH, base=FIRST)  # other tasks may still build on that one
    assert store.has_changes(THIRD)
    assert store.has_changes(FOURTH)


def test_a_base_that_is_missing_or_damaged_or_another_one_is_told(tmp_path):
    store = CheckpointStore(str(tmp_path), "job")
    make(store, [state_of(0)], FIRST)
    later = make(store, [state_of(1)], SECOND, base=FIRST)
    file = tmp_path / "job" / str(FIRST) / "task-0"
    data = bytearray(file.read_bytes())
    data[-3 * BLOCK] ^= 1
    file.write_bytes(data)
    with pytest.raises(CheckpointDamaged, match="does not match its checksum"):
        read(store, later)
    with pytest.raises(CheckpointDamaged, match="unlike its manifest"):
        read(store, replace(later, base=THIRD))
    store.remove(FIRST)
    with pytest.raises(CheckpointDamaged, match=f"builds on checkpoint {FIRST}, which is missing"):
        CheckpointStore(str(tmp_path), "job").check(later)


def test_a_base_stays_as_long_as_a_checkpoint_builds_on_it():
    whole, second, third = manifest_of(FIRST), manifest_of(SECOND, base=FIRST), manifest_of(THIRD, base=FIRST)
    fourth = manifest_of(FOURTH)
    assert to_remove([FIRST, SECOND, THIRD], [whole, second, third], RUN, None) == []
    assert to_remove([FIRST, SECOND, THIRD, FOURTH], [whole, second, third, fourth], RUN, None) == [SECOND]


def test_once_much_has_changed_the_next_checkpoint_is_whole():
    whole = manifest_of(FIRST, sizes=(100,))
    assert base_for_next(whole, {}, whole.written) == FIRST
    assert base_for_next(manifest_of(SECOND, sizes=(50,), base=FIRST), {FIRST: whole}, whole.written) == FIRST
    assert base_for_next(manifest_of(SECOND, sizes=(51,), base=FIRST), {FIRST: whole}, whole.written) is None
    assert base_for_next(manifest_of(SECOND, sizes=(50,), base=FIRST), {}, whole.written) is None


def test_what_did_not_change_is_one_run_for_each_part():
    parts = [bytes(3 * BLOCK), b"x" * (2 * BLOCK)]
    index = BlockIndex(parts)
    assert index.find(index) == (BlockRun(0, 0, 3, 0, 0), BlockRun(1, 0, 2, 1, 0))
    assert index.find(BlockIndex(parts[::-1])) == (BlockRun(0, 0, 2, 1, 0), BlockRun(1, 0, 3, 0, 0))
