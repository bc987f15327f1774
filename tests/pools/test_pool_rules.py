"""The schedule, the caches of large arguments, and the records."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.pools.blobs import BlobCache, size_in_transit
from taskgraph.pools.calls import CallOrigin, CallSeries, unpack
from taskgraph.pools.host_blobs import BlobCopies, HostBlobs
from taskgraph.pools.messages import POSITION, PackedCall
from taskgraph.pools.records import RecordedResults
from taskgraph.pools.schedule import CallSchedule


def key(position, version=0):
    return POSITION.pack(0, position) + bytes([version] * 16) + position.to_bytes(4) + bytes(4)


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


@pytest.mark.slow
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
        assert all(restored.find(key(*call)) for call in dict(calls).items())
    for call in reversed(calls):
        assert (record := restored.find(key(*call))) is None or restored.read(record) == value(*call)


def test_unused_records_give_way_to_new_ones():
    records = RecordedResults(1 << 20, 2, len)
    for version in range(3):
        records.begin()
        assert all(records.add(key(position, version), bytes([version]) * 400_000) for position in range(2))
    assert [records.read(record)[-1] for record in records] == [2, 2]


@pytest.mark.parametrize("free", [0, 1 << 40])
def test_a_host_gets_one_private_copy_of_a_blob_until_the_original_is_dropped(tmp_path, monkeypatch, free):
    monkeypatch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=free))
    here, there = hosts = [HostBlobs(tmp_path / name) for name in "ab"]
    for host in hosts:
        host.directory.mkdir()
    call = CallSeries(0, CallOrigin(keep=here.keep)).pack(np.ones(1 << 20).__iadd__, [1], {}).call
    copies = BlobCopies(here)
    assert not there.has_all(call)
    there.update_copies(copies.needed(call, host=1, rank=4))
    assert not copies.needed(call, host=1, rank=5) and not copies.expired()
    for host in hosts * 2:
        assert unpack(host.opened(call))[0]().mean() == 2
    del call
    ((rank, name),) = copies.expired()
    there.update_copies({name: None})
    assert rank == 4 and not list(tmp_path.glob("*/*"))


def test_no_epoch_interrupts_calls_that_have_all_just_begun():
    schedule = CallSchedule()
    schedule.remove(key(9), 0.1)
    schedule.update({0: [key(0)], 1: [key(1)]})
    assert 0.1 < schedule.tick(50.0, 0.0).seconds < 0.11
    assert schedule.tick(50.11, 0.11).seconds < 0.01


def test_a_full_budget_is_reported_once(caplog):
    records = RecordedResults(1 << 20, 2, len)
    assert [records.add(key(position), bytes(400_000)) for position in range(4)] == [True, True, False, False]
    assert caplog.text.count("records_mb=1") == 1
