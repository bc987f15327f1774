"""The fast path returns exactly the actions that `Member` returns."""

from __future__ import annotations

import random
from collections import deque
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph._native.commits.fast_commit import FastCommit
from taskgraph.core.protocol import messages as do
from taskgraph.core.protocol.decision import initial_decision
from taskgraph.core.protocol.fast_member import FastMember
from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.member import Member, RankPhase
from taskgraph.core.protocol.messages import Copy, Topic
from taskgraph.core.protocol.placement import assign
from taskgraph.core.protocol.snapshot_plan import Vote
from taskgraph.errors import GraphError


class Twins:
    """A `Member` and a `FastMember` that receive the same events.

    With `others_copy`, compiled code sends the copies of the fast path in some epochs, and the member is not asked for
    these actions.
    """

    _knows = False
    """What follows the snapshot that is being taken."""

    def __init__(self, rank, host, epochs, every, others_copy=False):
        self.member = FastMember(rank, host, epochs=epochs, every=every, fast_commit=FastCommit)
        self._other = Member(rank, host, epochs=epochs, every=every)
        self._others_copy = others_copy

    def tell(self, event, *details):
        other = None
        if event == "snapshot_taken" and self._knows:
            self._knows = False
            return self.member.snapshot_taken()
        try:
            other = getattr(self._other, event)(*details)
        except GraphError as error:
            with pytest.raises(GraphError, match=str(error)):
                getattr(self.member, event)(*details)
            raise
        said = getattr(self.member, event)(*details)
        if said and isinstance(said[0], do.TakeSnapshot) and self.member.phase is not RankPhase.SAVING:
            other += self._other.snapshot_taken()
            self._knows = True
        unasked = self._knows and self._others_copy and not any(isinstance(action, do.Replicate) for action in said)
        assert said == (self._without_copies(other) if unasked else other), (event, details)
        assert (self.member.phase, self.member.boundary) == (self._other.phase, self._other.boundary)
        assert self.member.plan == self._other.plan
        if self.member.fast_commit is None and self.member.phase is not RankPhase.LEFT:
            assert known(self.member) == known(self._other)
        return other

    @property
    def may_finish(self):
        assert self.member.may_finish == self._other.may_finish
        return self.member.may_finish

    def ask_for_copies(self, whether):
        """Ask the member, on the fast path, for the actions that copy the next snapshot, or have others copy it."""
        if self.member.fast_commit is not None and self._others_copy:
            self.member._sends_copies = whether and self.member.has_backups

    def _without_copies(self, actions):
        return tuple(action for action in actions if not isinstance(action, do.Replicate))


def known(member):
    """Return all that a member knows of commits and snapshots."""
    parts = (member._progress, member._tree, member._tree._reduction, member._snapshots, member._callbacks)
    of_parts = {f"{type(part).__name__}.{name}": value for part in parts for name, value in vars(part).items()}
    of_parts |= vars(member._snapshots._replication)
    return {name: value for name, value in of_parts.items() if not hasattr(value, "__dict__")}


class Story:
    """Ranks that run epochs, in an order drawn from a seed."""

    def __init__(self, rng, ranks, tasks, *, per_host, backups, epochs, every, others_copy=False, lookahead=0):
        self._rng = rng
        self._has_small_state = not (every or lookahead) and rng.random() < 0.5
        host_of = {rank: f"h{rank // per_host}" for rank in range(ranks)}
        decision = initial_decision(host_of, assign(tasks, host_of, backups, "buddy"), lookahead=lookahead)
        self.twins = [Twins(rank, host, epochs, every, others_copy) for rank, host in host_of.items()]
        self._orders = [deque(one.tell("adopt", decision, {0: 0}, [])) for one in self.twins]
        self._inbox = [{} for _ in self.twins]
        self._idle_in = self._ends_at = -1
        self.on_fast_path = 0

    def run(self, *, ends_at=-1, idle_in=-1, mismatch_in=-1, odd=0.0, unprotected_in=10**6):
        """Run until every rank has left; return how many epochs the first one has run.

        Parameters
        ----------
        ends_at
            In this epoch somebody asks for the end.
        idle_in
            In this nobody composes anything.
        mismatch_in
            In this a channel has only one end.
        unprotected_in
            From this one on, a rank asks for lockstep.
        odd
            How often a message comes that nobody has to send.
        """
        self._mismatch_in, self._unprotected_in = mismatch_in, unprotected_in
        self._ends_at, self._idle_in = ends_at, idle_in
        left, epochs = set(), 0
        for _ in range(100_000):
            if len(left) == len(self.twins):
                return epochs
            rank = self._rng.randrange(len(self.twins))
            actions = self._orders[rank]
            if rank in left:
                continue
            if actions:
                action = actions.popleft()
                if isinstance(action, do.Leave):
                    left.add(rank)
                if isinstance(action, do.ExplainMismatch):
                    return epochs
                if rank == 0 and isinstance(action, do.RunEpoch):
                    epochs = self.twins[0].member.strides.after(action.epoch)
                self._do(rank, action)
            elif self._rng.random() < odd:
                self._say_something_odd(rank)
            elif self._inbox[rank] and self._rng.random() < 0.7:
                self._receive(rank)
            elif self.twins[rank].member.phase is RankPhase.RUNNING and self.twins[rank].may_finish:
                self._finish(rank)
        raise AssertionError(f"after {epochs} epochs only {left} have left")

    def _tell(self, rank, event, *details):
        self._orders[rank].extend(self.twins[rank].tell(event, *details))

    def _finish(self, rank):
        member = self.twins[rank].member
        self.on_fast_path += member.fast_commit is not None
        epoch = member.boundary
        asked = 3 if epoch == self._ends_at and rank == len(self.twins) // 2 else NO_END
        idle = epoch == self._idle_in or (rank > 0 and self._rng.random() < 0.2)
        self.twins[rank].ask_for_copies(self._rng.random() < 0.5)
        needs_lockstep = rank == len(self.twins) // 2 and epoch >= self._unprotected_in
        self._tell(rank, "finished", idle, asked, self._balance(rank, epoch), self._vote(), None, needs_lockstep)

    def _vote(self):
        if self._has_small_state:
            return self._rng.choices([Vote.CHEAP, Vote.SOON, Vote.OVERDUE], [len(self.twins), 1, 0.2])[0]
        return self._rng.choices(list(Vote), [0, 0, 0, 3 * len(self.twins), 1, 0.1, 0.1, 0.2])[0]

    def _balance(self, rank, epoch):
        """Return a balance of this rank. Those of all ranks add up to 0 if the graph is valid."""
        rng = random.Random(epoch)
        balances = [rng.randrange(2**64) for _ in self.twins[1:]]
        balances.append((epoch == self._mismatch_in) - sum(balances))
        return balances[rank] % 2**64

    def _receive(self, rank):
        source = self._rng.choice(list(self._inbox[rank]))
        kind, *details = self._inbox[rank][source].popleft()
        if not self._inbox[rank][source]:
            del self._inbox[rank][source]
        self._tell(rank, kind, source, *details)

    def _say_something_odd(self, rank):
        if self.twins[rank].member.phase is not RankPhase.RESTORING:
            self._tell(rank, "receive", 0, Topic.WANT_FULL_COPY, Copy(0, -5).encode())

    def _do(self, rank, action):
        match action:
            case do.Send(to, topic, data):
                self._inbox[to].setdefault(rank, deque()).append(("receive", topic, data))
            case do.Replicate(to, slot, base, known):
                copy = ("copy_arrived", slot, base, known, [base] * bool(base))
                self._inbox[to].setdefault(rank, deque()).append(copy)
            case do.Store(source, slot):
                self._orders[rank].extendleft(reversed(self.twins[rank].tell("stored", source, slot)))
            case do.Restore():
                self._tell(rank, "restored", {})
            case do.TakeSnapshot():
                self._tell(rank, "snapshot_taken")
            case do.CallExit():
                self._tell(rank, "exited")
            case do.Conclude():
                self._tell(rank, "concluded")


sizes = st.tuples(st.integers(1, 9), st.integers(1, 12))


@pytest.mark.slow
@given(
    st.integers(0, 2**32),
    sizes,
    st.sampled_from([1, 1, 2, 3, None, None]),
    st.integers(1, 12),
    st.sampled_from([0.0, 0.02, 0.2]),
    st.data(),
)
def test_the_orders_are_those_of_a_member_that_is_asked_for_every_one(seed, size, every, epochs, odd, data):
    (ranks, tasks), hosts = size, data.draw(st.integers(1, 3))
    backups = data.draw(st.integers(0, min(ranks, 2) - 1))
    by_request = data.draw(st.booleans())
    with patch("taskgraph.thresholds.FANOUT", 2):
        story = Story(
            random.Random(seed),
            ranks,
            tasks,
            per_host=-(-ranks // hosts),
            backups=backups,
            epochs=None if by_request else epochs,
            every=every,
            others_copy=data.draw(st.booleans()),
        )
        assert story.run(ends_at=epochs - 1 if by_request else -1, odd=odd) == epochs


@pytest.mark.slow
@given(
    st.integers(0, 2**32),
    sizes,
    st.sampled_from([1, 3, 8, None, None]),
    st.integers(1, 40),
    st.sampled_from([1, 2, 4, 8]),
    st.data(),
)
def test_they_are_also_the_same_with_a_lookahead(seed, size, every, epochs, lookahead, data):
    (ranks, tasks), rng = size, random.Random(seed)
    options = {"backups": data.draw(st.integers(0, min(ranks, 2) - 1)), "others_copy": data.draw(st.booleans())}
    with patch("taskgraph.thresholds.FANOUT", 2):
        story = Story(rng, ranks, tasks, per_host=1, epochs=epochs, every=every, lookahead=lookahead, **options)
        assert story.run(odd=rng.choice([0.0, 0.02, 0.2]), unprotected_in=rng.randrange(80)) == epochs


def test_the_fast_path_is_used_for_most_strides():
    story = Story(random.Random(5), 4, 4, per_host=4, backups=0, epochs=400, every=None, lookahead=8)
    assert story.run() == 400
    assert story.on_fast_path > 4 * 100 // 2


def test_an_epoch_in_which_nobody_composes_anything_is_an_error_there_too():
    story = Story(random.Random(5), 4, 4, per_host=4, backups=0, epochs=20, every=1)
    with pytest.raises(GraphError, match="no task composed anything in epoch 7"):
        story.run(idle_in=7)
    assert story.on_fast_path > 4


def test_an_epoch_whose_channels_do_not_match_is_not_committed_there_either():
    story = Story(random.Random(5), 4, 4, per_host=4, backups=0, epochs=20, every=1)
    assert story.run(mismatch_in=7) == 8
    assert story.on_fast_path > 4
    assert all(twins.member.boundary == 8 and twins.member.phase is RankPhase.WAITING for twins in story.twins)


@pytest.mark.parametrize("every", [1, 3])
def test_the_fast_path_is_used_from_the_second_epoch_or_grid_point_to_the_last_but_one(every):
    story = Story(random.Random(5), 4, 6, per_host=4, backups=0, epochs=30, every=every)
    assert story.run() == 30
    assert story.on_fast_path > 4 * (29 - 2 * every)


@pytest.mark.parametrize("every", [1, 3, None])
def test_the_fast_path_is_used_most_of_the_time_where_copies_go_to_other_hosts(every):
    story = Story(random.Random(5), 4, 4, per_host=1, backups=1, epochs=60, every=every)
    assert story.run() == 60
    assert story.on_fast_path > 60


@pytest.mark.slow
@pytest.mark.parametrize("every", [1, 3, None])
def test_it_names_the_base_that_backups_have_whoever_has_copied_that(every):
    for seed in range(10):
        story = Story(random.Random(seed), 4, 4, per_host=1, backups=1, epochs=60, every=every, others_copy=True)
        assert story.run() == 60
        assert story.on_fast_path > 60


def test_a_generation_that_is_over_leaves_nothing_of_it():
    story = Story(random.Random(5), 4, 4, per_host=4, backups=0, epochs=None, every=1)
    for twins in story.twins:
        twins.tell("receive", 0, Topic.FENCED, b"")
        assert twins.member.phase is RankPhase.LEFT
