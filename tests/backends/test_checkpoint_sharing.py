"""What tasks have in common is written once, and each task reads its whole state all the same."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.backends import checkpoint_sharing
from taskgraph.backends.checkpoint_blocks import PIECE_BYTES, BlockPiece, holders_of, shares_of
from taskgraph.backends.checkpoint_sharing import TaskFile, write_tasks
from taskgraph.backends.checkpoint_store import CheckpointStore
from taskgraph.errors import CheckpointDamaged
from taskgraph.protocol.checkpoints import Name
from tests.checkpoints import RUN, head_of, manifest_of, parts_of

FIRST, SECOND = Name(4, RUN, 0), Name(8, RUN, 0)
MODEL = np.random.default_rng(0).random(24 * PIECE_BYTES // 8 + 5)


def states(tasks=3):
    """The model lies at another place in each task. The last task is too small to take part."""
    large = [{f"own{at}": np.full(99, task) for at in range(task)} | {"model": MODEL} for task in range(tasks)]
    return [*large, {"step": b"7"}]


def files_of(all_states, name=FIRST):
    heads = [head_of(state, tasks=len(all_states), task=task, name=name) for task, state in enumerate(all_states)]
    return [TaskFile(head, parts_of(state), lambda: True) for head, state in zip(heads, all_states, strict=True)]


def complete(store, name=FIRST, base=None):
    manifest = manifest_of(name, sizes=[size for _, size in sorted(store.sizes(name).items())], base=base)
    store.complete(manifest)
    return manifest


def write(store, all_states, name=FIRST, base=None):
    """Write each file in a thread of its own, as ranks do."""
    store.prepare(name)
    with ThreadPoolExecutor(len(all_states)) as pool:
        assert all(pool.map(lambda file: write_tasks(store, name, [file], base), files_of(all_states, name)))
    return complete(store, name, base)


def assert_holds(store, manifest, all_states):
    for task, state in enumerate(all_states):
        with store.open_task(manifest, task) as reader:
            reader.verify()
        with store.open_task(manifest, task) as reader:
            targets = [bytearray(length) for length in reader.head.lengths]
            reader.fill(targets)
            assert targets == [bytes(part) for part in parts_of(state)]
            assert reader.read(len(targets) - 1) == targets[-1]


@pytest.fixture
def store(tmp_path):
    return CheckpointStore(str(tmp_path), "job")


@given(st.lists(st.lists(st.integers(0, 5), max_size=6), min_size=1, max_size=5))
def test_exactly_one_of_the_tasks_that_have_a_piece_writes_it(contents):
    pieces = [[BlockPiece(at, 0, 1, bytes([one]) * 16) for at, one in enumerate(some)] for some in contents]
    holders = holders_of({task: b"".join(one.digest for one in some) for task, some in enumerate(pieces)})
    writers = {}
    for task, some in enumerate(pieces):
        others = {share.part: share.task for share in shares_of(task, some, holders)}
        for piece in some:
            writer = writers.setdefault(piece.digest, others.get(piece.part, task))
            assert writer == others.get(piece.part, task)
            assert piece.digest[0] in contents[writer]


def test_each_task_writes_a_share_of_the_same_model(store, tmp_path):
    manifest = write(store, states())
    assert sum(manifest.sizes) < 1.01 * MODEL.nbytes
    assert min(manifest.sizes[:3]) > 2 * PIECE_BYTES
    assert_holds(store, manifest, states())
    assert not list(tmp_path.glob("job/*/digests-*"))


def test_a_later_checkpoint_finds_shares_through_its_base(store):
    write(store, states())
    later = states()
    later[0]["model"] = np.roll(MODEL, 65536 // 8)  # its blocks are those of the base, but its pieces are its own
    manifest = write(store, later, SECOND, FIRST)
    assert sum(manifest.sizes) < 0.02 * MODEL.nbytes
    assert_holds(store, manifest, later)


def test_a_task_that_does_not_hear_of_all_others_writes_all_it_has(store, monkeypatch):
    monkeypatch.setattr(checkpoint_sharing, "PATIENCE_S", 0.0)
    store.prepare(FIRST)
    early, *late = files_of(states())
    assert write_tasks(store, FIRST, [early], None)
    assert write_tasks(store, FIRST, late, None)
    manifest = complete(store)
    assert manifest.sizes[0] > MODEL.nbytes > manifest.sizes[1] + manifest.sizes[2]
    assert_holds(store, manifest, states())


def test_verify_finds_a_share_that_is_damaged_or_missing(store, tmp_path):
    manifest = write(store, states())
    file = tmp_path / "job" / str(FIRST) / "task-1"
    data = bytearray(file.read_bytes())
    data[-PIECE_BYTES] ^= 1
    file.write_bytes(data)
    with pytest.raises(CheckpointDamaged, match="does not match its checksum"), store.open_task(manifest, 0) as reader:
        reader.verify()
    file.unlink()
    with pytest.raises(CheckpointDamaged, match="task 1 is missing"), store.open_task(manifest, 0) as reader:
        reader.verify()
