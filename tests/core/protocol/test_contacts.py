"""In every layout, a rank sends only to ranks that listen to it."""

from collections import deque
from dataclasses import replace

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from taskgraph.core.protocol.agreement import ReplicaAgreement
from taskgraph.core.protocol.contacts import group_contacts, layout_contacts
from taskgraph.core.protocol.decision import initial_decision
from taskgraph.core.protocol.placement import assign, relocate, workers_among
from taskgraph.core.protocol.replication import to_fence
from taskgraph.errors import UsageError
from taskgraph.ids import ReplicatedId
from tests.simulator.schedules import Fault, Kind, Moment, large
from tests.simulator.world import World

PLACEMENTS = st.sampled_from(["buddy", "dedicated"])


def groups(tasks):
    some = st.sets(st.integers(0, tasks - 1), min_size=2)
    return (some | st.builds(range, st.integers(0, 1), st.just(tasks))).map(sorted).map(tuple)


@st.composite
def jobs(draw):
    """Draw the first decision of a job, its decision after any deaths, and its replicated objects."""
    ranks, per_host, tasks = draw(st.integers(2, 64)), draw(st.integers(1, 8)), draw(st.integers(2, 80))
    backups, placement = draw(st.integers(0, 2)), draw(PLACEMENTS)
    hosts = [f"h{rank // per_host}" for rank in range(ranks)]
    worker = st.integers(0, workers_among(ranks, backups, placement) - 1)
    by_user = draw(st.just(()) | st.lists(worker, min_size=tasks, max_size=tasks))
    first = initial_decision(dict(enumerate(hosts)), assign(tasks, hosts, backups, placement, by_user))

    dead = draw(st.sets(st.integers(0, ranks - 1), max_size=ranks - 1))
    host_of = {rank: host for rank, host in first.host_of.items() if rank not in dead}
    holders = [frozenset(first.hosts_of(task)).intersection(host_of.values()) for task in range(tasks)]
    layout = relocate(first.layout, host_of, holders, backups, placement)
    objects = [ReplicatedId(f"object{number}", draw(groups(tasks))) for number in range(draw(st.integers(1, 3)))]
    return first, replace(first, host_of=host_of, layout=layout, gone=tuple(dead)), objects


def objects_by_rank(decision, objects):
    ranks = {one: set(map(decision.layout.primary, one.group)) for one in objects}
    return {rank: [one for one in objects if rank in ranks[one]] for rank in decision.live}


def contacts_by_rank(decision, held):
    return {rank: layout_contacts(decision, rank) | group_contacts(decision, rank, own) for rank, own in held.items()}


def compare_replicas(decision, held):
    """Compare boundary 0 over a network that drops what nobody listens for. Return the ranks that still wait."""
    contacts = contacts_by_rank(decision, held)
    parts = {rank: ReplicaAgreement(decision, rank, own) for rank, own in held.items()}
    network = deque()
    for rank, part in parts.items():
        sends = part.announce() + part.report(0, {one: {"w": 1} for one in held[rank]})
        network.extend((rank, send) for send in sends)
    while network:
        source, send = network.popleft()
        if source in contacts[send.to]:
            network.extend((send.to, answer) for answer in parts[send.to].receive(send.topic, send.data))
    return [rank for rank, part in parts.items() if part.awaited(0)]


@settings(deadline=None)
@given(jobs())
def test_contacts_are_mutual_and_suffice_to_compare_replicas(job):
    *decisions, objects = job
    for decision in decisions:
        held = objects_by_rank(decision, objects)
        contacts = contacts_by_rank(decision, held)
        assert all(rank in contacts[other] for rank in decision.live for other in contacts[rank])
        assert compare_replicas(decision, held) == []


@settings(deadline=None)
@given(jobs(), st.data())
def test_a_rank_that_lacks_an_object_is_told_although_it_does_not_listen_to_the_group(job, data):
    _, decision, objects = job
    held = objects_by_rank(decision, objects)
    holders = [rank for rank, own in held.items() if objects[0] in own]
    assume(len(holders) > 1)
    held[data.draw(st.sampled_from(holders))].remove(objects[0])
    with pytest.raises(UsageError, match="is missing in task"):
        compare_replicas(decision, held)


@settings(deadline=None)
@given(jobs())
def test_a_rank_that_was_declared_dead_is_told_by_each_survivor_that_it_listens_to(job):
    before, after, _ = job
    for gone in after.gone:
        for rank in layout_contacts(before, gone).intersection(after.live):
            assert gone in to_fence(after, rank, layout_contacts(before, rank))


@pytest.mark.soak
@settings(deadline=None, max_examples=25)
@given(st.integers(2, 16), st.integers(1, 4), st.integers(2, 70), st.integers(0, 1), PLACEMENTS, st.data())
def test_a_whole_simulated_job_sends_only_to_contacts(hosts, per_host, tasks, backups, placement, data):
    rank = st.integers(0, hosts * per_host - 1)
    death = st.builds(Fault, st.just(Kind.KILL_RANK), st.just(Moment.TIME), st.floats(0, 60), rank)
    plan = replace(large(4), hosts=hosts, ranks_per_host=per_host, tasks=tasks, backups=backups, placement=placement)
    plan = replace(plan, replicated=data.draw(groups(tasks)), faults=tuple(data.draw(st.lists(death, max_size=4))))
    assert World(plan, most_events=10**6).play().error is None
