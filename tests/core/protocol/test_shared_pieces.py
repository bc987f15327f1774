"""When a backup stores a copy that leaves out shared state, and when it asks for that state."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.protocol.inventory import SnapshotId
from taskgraph.core.protocol.refusals import MOST_REFUSALS
from taskgraph.core.protocol.shared_pieces import DIGEST_BYTES, PieceList, WaitingCopies
from taskgraph.errors import ProtocolFault

MODEL, BUFFER = b"m" * DIGEST_BYTES, b"b" * DIGEST_BYTES
SOURCE = 7


def waiting_for(*copies):
    """Return these copies, each given as (task, boundary, pieces), as they wait. A copy is its task and boundary."""
    waiting = WaitingCopies()
    for task, boundary, pieces in copies:
        waiting.add(SOURCE, SnapshotId(task, boundary, 0), pieces, (task, boundary))
    return waiting


def review(waiting, held, *, saved, safe=0):
    ready, requests = waiting.review(saved, safe, lambda boundary: held.get(boundary, ()))
    return [copy for _, copy in ready], [wanted for _, wanted in requests]


def test_a_copy_that_is_faster_than_the_tasks_of_the_host_waits_for_them_and_asks_for_nothing():
    waiting = waiting_for((0, 4, [MODEL]))
    assert review(waiting, {3: [MODEL]}, saved=3) == ([], [])
    assert review(waiting, {4: [MODEL]}, saved=3) == ([(0, 4)], [])
    assert not waiting.copies


def test_a_piece_that_differs_is_asked_for_once_however_many_copies_lack_it():
    waiting = waiting_for((0, 4, [MODEL, BUFFER]), (1, 4, [BUFFER, MODEL]))
    assert review(waiting, {4: [MODEL]}, saved=4) == ([], [PieceList(4, (BUFFER,))])
    assert review(waiting, {4: [MODEL]}, saved=4) == ([], [])
    assert review(waiting, {4: [MODEL, BUFFER]}, saved=4) == ([(0, 4), (1, 4)], [])


def test_a_piece_that_was_damaged_on_its_way_is_asked_for_again():
    waiting = waiting_for((0, 4, [BUFFER]))
    (wanted,) = review(waiting, {}, saved=4)[1]
    waiting.received(wanted)
    assert review(waiting, {}, saved=4) == ([], [wanted])


def test_a_piece_that_is_always_damaged_ends_the_job_however_long_each_answer_takes():
    waiting = waiting_for((0, 4, [BUFFER]))
    for _ in range(MOST_REFUSALS):
        (wanted,) = review(waiting, {}, saved=4)[1]
        assert all(review(waiting, {}, saved=4) == ([], []) for _ in range(100))
        waiting.received(wanted)
    with pytest.raises(ProtocolFault, match="shared state of snapshot 4 from rank 7 did not match its digest, 5 times"):
        review(waiting, {}, saved=4)


def test_a_copy_waits_behind_an_earlier_one_of_its_own_task_only():
    waiting = waiting_for((0, 4, [BUFFER]), (0, 5, []), (1, 5, []))
    assert review(waiting, {}, saved=3)[0] == [(1, 5)]
    assert review(waiting, {4: [BUFFER]}, saved=3)[0] == [(0, 4), (0, 5)]


def test_a_copy_below_the_safe_boundary_holds_up_no_later_one():
    assert review(waiting_for((0, 4, [BUFFER]), (0, 6, [])), {}, saved=6, safe=5) == ([(0, 6)], [])


def test_the_slot_of_a_copy_below_the_safe_boundary_is_given_back():
    discarded = []
    waiting = WaitingCopies(discarded.append)
    for boundary in (4, 6):
        waiting.add(SOURCE, SnapshotId(0, boundary, 0), [BUFFER], boundary)
    review(waiting, {}, saved=6, safe=5)
    assert discarded == [4]


@given(st.integers(0, 2**62), st.lists(st.binary(min_size=DIGEST_BYTES, max_size=DIGEST_BYTES)).map(tuple))
def test_a_list_of_pieces_is_read_as_it_was_written(boundary, digests):
    assert PieceList.decode(PieceList(boundary, digests).encode()) == (boundary, digests)
