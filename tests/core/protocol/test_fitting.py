"""The level of a job's snapshots, and the layouts of recoveries, when memory is scarce."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.protocol.decision import initial_decision
from taskgraph.core.protocol.fitting import Fitted, NoRoom, fitted
from taskgraph.core.protocol.inventory import HostInventory, SnapshotRange
from taskgraph.core.protocol.memory import Footprint, Level, RankSizes, Room, TaskSize, Usage, choose
from taskgraph.core.protocol.placement import assign, relocate
from taskgraph.core.protocol.snapshot_plan import FEW_SLOTS, ON_DISK, SLOTS

GIB = 1 << 30


def started(hosts, tasks, backups, ranks_per_host=1):
    names = [f"h{rank // ranks_per_host}" for rank in range(hosts * ranks_per_host)]
    return initial_decision(dict(enumerate(names)), assign(tasks, names, backups, "buddy"))


def chosen(memory, *, backups=0, nbytes=GIB, place="auto", has_store=True, room=None, **more):
    """Choose for two hosts with one task each, and so many GiB of memory."""
    room = room or Room(int(memory * GIB), 100 * GIB)
    reports = [RankSizes(rank, room, [(1, TaskSize(nbytes, nbytes))], **more) for rank in range(2)]
    return choose(started(2, 2, backups), reports, place, has_store=has_store)


@pytest.mark.parametrize(
    ("needed", "options"),
    [
        (3, {}),
        (5, {"backups": 1}),
        (6, {"backups": 1, "builds_backups": True}),
        (4, {"is_forced": True}),
        (3 + 2 + 1, {"shared": GIB, "replicated": GIB}),
    ],
)
def test_a_job_goes_on_disk_only_if_it_does_not_fit(needed, options):
    fitting, tight = chosen(needed, **options), chosen(needed - 0.5, **options)
    assert (fitting.level.slots, fitting.news, fitting.warning) == (FEW_SLOTS, "", "")
    assert (tight.level.slots, tight.warning) == (ON_DISK, "")
    assert f"needs {needed}.0 GiB of memory" in tight.news and f"has {needed - 0.5} GiB" in tight.news


def test_a_small_state_keeps_all_its_slots_however_little_memory_is_left():
    assert chosen(0, nbytes=1 << 20) == (Level(SLOTS), None, "", "")
    assert chosen(1, nbytes=10 << 20).level.slots == SLOTS


def test_the_slot_of_a_checkpoint_is_spare_only_if_there_is_room_for_it():
    assert [chosen(memory).level.has_spare for memory in (3.5, 4)] == [False, True]


@pytest.mark.parametrize(
    ("options", "remedy"), [({"has_store": False}, "Set checkpoint= to"), ({"place": "memory"}, "snapshots='disk'")]
)
def test_a_job_that_may_not_use_the_disk_is_warned(options, remedy):
    choice = chosen(2, **options)
    assert choice.level.slots == FEW_SLOTS
    assert "needs 3.0 GiB" in choice.warning and "has 2.0 GiB" in choice.warning and remedy in choice.warning


def test_the_directory_of_the_slots_is_a_limit_of_its_own():
    assert "needs 2.0 GiB of shared memory" in chosen(0, room=Room(100 * GIB, GIB)).news
    assert chosen(0, room=Room(GIB, 2 * GIB, shares_memory=False)).level.slots == FEW_SLOTS


def test_a_job_stays_on_disk():
    assert chosen(100, is_on_disk=True).level.slots == chosen(100, place="disk").level.slots == ON_DISK


@st.composite
def losses(draw):
    """Draw a job that fits, and a rank or host that it loses. Return the arguments of `fitted`, and its decision."""
    hosts, backups, slots = draw(st.integers(2, 5)), draw(st.integers(0, 2)), draw(st.sampled_from([ON_DISK, 2]))
    before = started(hosts, draw(st.integers(1, 10)), backups, draw(st.integers(1, 3)))
    tasks = range(len(before.layout.replicas))
    sizes = tuple(TaskSize(draw(st.integers(2, 4)), draw(st.integers(0, 2))) for _ in tasks)
    footprint = Footprint(sizes=sizes, rooms=dict.fromkeys(before.ranks_of, Room(0, 0)), slots=slots, own_slots=slots)
    footprint = Usage.of(replace(footprint, builds_backups=draw(st.booleans())), before).proven()
    rooms = {host: Room(room.memory + draw(st.integers(0, 20)), 1000) for host, room in footprint.rooms.items()}

    rank = draw(st.sampled_from(before.live))
    dead = before.ranks_of[before.host_of[rank]] if draw(st.booleans()) else (rank,)
    host_of = {rank: host for rank, host in before.host_of.items() if rank not in dead}
    holders = [frozenset(before.hosts_of(task) & {*host_of.values()} if slots else ()) for task in tasks]
    inventories = {
        host: HostInventory(host, tuple(SnapshotRange(range(t, t + 1), 1, 0) for t in tasks if host in holders[t]))
        for host in host_of.values()
    }
    proposed = relocate(before.layout, host_of, holders, backups, "buddy")
    return proposed, before, host_of, holders, inventories, replace(footprint, rooms=rooms)


@given(losses())
def test_a_recovery_fits_or_says_that_it_cannot(loss):
    proposed, before, host_of, holders, inventories, footprint = loss
    found = fitted(proposed, before.layout, host_of, holders, inventories, footprint)
    if isinstance(found, NoRoom):
        assert before.layout.primary(found.task) not in host_of and found.needed > found.left
        return
    assert Usage.of(footprint, replace(before, host_of=host_of, layout=found.layout)).fits
    for task, ranks in enumerate(found.layout.replicas):
        assert len(set(ranks)) == len(ranks) and set(ranks) <= host_of.keys()
        assert before.layout.primary(task) not in host_of.keys() - {ranks[0]}
        assert not holders[task] or host_of[ranks[0]] in holders[task]
    lacks_backups = list(map(len, found.layout.replicas)) != list(map(len, proposed.replicas))
    assert bool(found.warning) == (lacks_backups and footprint.slots != ON_DISK)


@given(losses())
def test_with_enough_room_a_recovery_keeps_its_layout(loss):
    proposed, before, host_of, holders, inventories, footprint = loss
    roomy = replace(footprint, rooms=dict.fromkeys(footprint.rooms, Room(1000, 1000)))
    found = fitted(proposed, before.layout, host_of, holders, inventories, roomy)
    assert isinstance(found, Fitted) and not found.warning
    assert [set(ranks) for ranks in found.layout.replicas] == [set(ranks) for ranks in proposed.replicas]
    assert found.layout.primaries == proposed.primaries


def test_the_task_of_a_dead_rank_needs_only_its_memory():
    before = started(2, 4, 1, ranks_per_host=2)
    footprint = Footprint(sizes=(TaskSize(5, 5),) * 4, rooms={"h0": Room(10, 0), "h1": Room(10, 0)})
    host_of, holders = {0: "h0", 1: "h0", 2: "h1"}, [frozenset()] * 4
    proposed = relocate(before.layout, host_of, holders, 1, "buddy")
    assert host_of[proposed.primary(3)] == "h0"
    assert fitted(proposed, before.layout, host_of, holders, {}, footprint).layout.primaries == (0, 1, 2, 2)


@given(losses())
def test_a_footprint_is_read_as_it_was_written(loss):
    assert Footprint.decode(loss[-1].encode()) == loss[-1]
