"""What tasks have in common is written once, and each task reads its whole state all the same."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.checkpoints import sharing as checkpoint_sharing
from taskgraph.core.checkpoints.blocks import PIECE_BYTES, BlockPiece, holders_of, shares_of
from taskgraph.core.checkpoints.sharing import GROUP, Neighbors, TaskFile, write_tasks
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.errors import CheckpointDamaged
from tests.helpers.checkpointed import RUN, head_of, manifest_of, parts_of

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


def write_on_hosts(store, all_states, hosts, directory):
    """Write with a thread for each process. A host is a list of processes, and a process a list of tasks."""
    files, calls = files_of(all_states), []
    for number, host in enumerate(hosts):
        neighbors = Neighbors({task for tasks in host for task in tasks}, directory / f"host-{number}")
        neighbors.directory.mkdir(exist_ok=True)
        calls += [(store, FIRST, [files[task] for task in tasks], None, neighbors) for tasks in host]
    with ThreadPoolExecutor(len(calls)) as pool:
        assert all(pool.map(lambda call: write_tasks(*call), calls))
    return complete(store)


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


@pytest.mark.slow
@pytest.mark.parametrize(
    "hosts",
    [
        [[[0], [1], [2], [3], [4], [5]]],
        [[[0], [1]], [[2], [3]], [[4], [5]]],
        [[[0]], [[1], [5]], [[2, 4], [3]]],
        [[[5], [2]], [[4, 1]], [[3], [0]]],
    ],
)
@pytest.mark.parametrize("small", [(), (0,), (0, 1, 4)])
def test_tasks_share_wherever_they_run_and_whichever_of_them_are_small(store, tmp_path, hosts, small):
    model = MODEL[: 3 * PIECE_BYTES // 8]
    all_states = [{"step": b"7"} if task in small else {"model": model} for task in range(6)]
    manifest = write_on_hosts(store, all_states, hosts, tmp_path)
    assert sum(manifest.sizes) < 1.01 * model.nbytes
    assert_holds(store, manifest, all_states)


def test_processes_whose_tasks_lie_in_two_groups_do_not_wait_for_each_other(store, tmp_path):
    model, hosts = MODEL[: PIECE_BYTES // 8], [[range(0, 2 * GROUP, 2)], [range(2 * GROUP - 1, 0, -2)]]
    manifest = write_on_hosts(store, [{"model": model}] * 2 * GROUP, hosts, tmp_path)
    assert sum(manifest.sizes) < 2.2 * model.nbytes


def test_the_store_gets_notes_of_hosts_and_none_of_their_processes(store, tmp_path, monkeypatch):
    told, announce = set(), store.announce
    monkeypatch.setattr(store, "announce", lambda name, first, note: (told.add(first), announce(name, first, note)))
    write_on_hosts(store, states(5), [[[0], [1], [2]], [[3], [4], [5]]], tmp_path)
    assert told == {0, 3}


def test_files_that_are_written_once_more_are_the_same(store, tmp_path):
    first, again = (write_on_hosts(store, states(), [[[0], [1]], [[2], [3]]], tmp_path) for _ in range(2))
    assert first.sizes == again.sizes


@pytest.mark.slow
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
    *late, early, small = files_of(states())
    assert write_tasks(store, FIRST, [early, small], None)
    assert write_tasks(store, FIRST, late, None)
    manifest = complete(store)
    assert manifest.sizes[2] > MODEL.nbytes > manifest.sizes[0] + manifest.sizes[1]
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
