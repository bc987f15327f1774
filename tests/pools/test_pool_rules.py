"""The schedule, the caches of large arguments, and the records."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.pools.blobs import BlobCache, size_in_transit
from taskgraph.pools.calls import CallSeries, unpack
from taskgraph.pools.messages import POSITION, PackedCall
from taskgraph.pools.records import RecordedResults
from taskgraph.pools.schedule import CallSchedule


def key(position, version=0):
    return POSITION.pack(0, position) + bytes([version] * 16)


EVENTS = st.lists(st.tuples(st.sampled_from(["finish", "crash", "die"]), st.integers(0, 3)))


@given(st.integers(0, 30), st.sampled_from([0.001, 0.03, 10.0]), EVENTS)
def test_each_call_finishes_once_and_no_rank_idles_beside_a_queue(count, seconds, events):
    schedule, held, finished = CallSchedule(), {rank: [] for rank in range(4)}, []
    for position in range(count):
        schedule.add(key(position))
    for event, rank in events + [("finish", rank) for rank in held] * count:
        for _ in range(2):  # one epoch to recall, and one to deal again
            schedule.update(held)
            for receiver, call in schedule.deal():
                held[receiver].append(call)
            for holder, calls in schedule.recalls().items():
                held[holder] = [call for call in held[holder] if call not in calls]
        assert sum(map(bool, held.values())) == min(len(held), count - len(finished))
        if event == "die" and rank:
            held.pop(rank, None)
        elif held.get(rank):
            call = held[rank].pop(0)
            if event == "finish":
                finished.append(call)
                schedule.remove(call, seconds)
    assert sorted(finished) == [key(position) for position in range(count)]


@given(st.lists(st.sets(st.integers(1, 12), max_size=3)))
def test_both_ends_of_a_connection_evict_the_same_blobs(calls):
    sender, receiver = BlobCache(lambda blob: None, budget=10), BlobCache(budget=10)
    for sizes in calls:
        call = PackedCall(b"", (), {size: bytes(size) for size in sizes})
        assert receiver.fill(sender.strip(call)) == call


@pytest.mark.parametrize("large", [np.ones(50_000), {"x": np.ones(50_000)}, list(map(str, range(20_000)))], ids=type)
def test_a_large_argument_travels_once_even_for_several_maps(large):
    sender, receiver = BlobCache(), BlobCache()
    maps = [CallSeries(0)] * 2 + [CallSeries(1)] * 2
    sent = [sender.strip(one.pack(dict, (), {"data": large, "at": at}).call) for at, one in enumerate(maps)]
    assert [size_in_transit(call) > 1000 for call in sent] == [True, False, False, False]
    for at, call in enumerate(sent):
        np.testing.assert_equal(unpack(receiver.fill(call))[0](), {"data": large, "at": at})


@given(st.lists(st.tuples(st.integers(0, 4), st.integers(0, 2))), st.sampled_from([0, 100_000, 1 << 20]))
def test_a_restored_record_answers_only_its_own_call(calls, budget):
    def value(position, version):
        return bytes([position, version]) * 5000 * (position + 1)

    records, restored = RecordedResults(budget, 7, len), RecordedResults(budget, 2, len)
    for call in calls:
        records.add(key(*call), value(*call))
    restored.load([bytes(part) for part in records.save().parts])
    assert restored.width == 7 and restored.sizes()["records"] <= max(budget, 1 << 16)
    if budget == 1 << 20:
        assert all(key(*call) in restored for call in dict(calls).items())
    for call in reversed(calls):
        assert restored.answer(key(*call)) in (None, value(*call))


def test_a_full_budget_is_reported_once(caplog):
    records = RecordedResults(1 << 20, 2, len)
    assert [records.add(key(position), bytes(400_000)) for position in range(4)] == [True, True, False, False]
    assert caplog.text.count("records_mb=1") == 1
