"""The detection of quiescence, over a network that delivers messages at random times."""

from __future__ import annotations

import random
from collections import deque

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from taskgraph.core.protocol.tree import children, parent
from taskgraph.loops.run.quiescence import Probe, ProbeReply, Quiescence, QuiescenceDetector, StepLimits, Verdict
from tests.helpers.selection import scaled


class Rank:
    """One rank with one task, which sends values that make others work, and comes to its end."""

    def __init__(self, place: int, ranks: int, budget: int) -> None:
        self.detector = QuiescenceDetector(place, ranks)
        self.work = budget
        self.sent = self.arrived = 0


class Network:
    """Ranks, and what is on its way between each two of them, in order."""

    def __init__(self, ranks: int, seed: int) -> None:
        self.draw = random.Random(seed)
        self.ranks = [Rank(place, ranks, self.draw.randrange(4)) for place in range(ranks)]
        self.wires: dict[tuple[int, int], deque[object]] = {}
        self.state: Quiescence | None = None

    def send(self, source: int, to: int, message: object) -> None:
        self.wires.setdefault((source, to), deque()).append(message)

    def probe_all(self, place: int, probe: Probe) -> None:
        for below in children(place, len(self.ranks)):
            self.send(place, below, probe)

    def step(self) -> None:
        """Let one rank work, or one message come, or one rank reply."""
        choices: list[tuple[str, object]] = [("work", rank) for rank in range(len(self.ranks)) if self.ranks[rank].work]
        choices += [("come", wire) for wire, messages in self.wires.items() if messages]
        choices += [("reply", rank) for rank in range(len(self.ranks)) if not self.ranks[rank].work]
        what, whom = self.draw.choice(choices)
        getattr(self, what)(whom)

    def work(self, place: int) -> None:
        rank = self.ranks[place]
        rank.work -= 1
        if len(self.ranks) > 1 and self.draw.random() < 0.5:
            rank.sent += 1
            self.send(place, self.draw.choice([one for one in range(len(self.ranks)) if one != place]), "value")

    def come(self, wire: tuple[int, int]) -> None:
        source, place = wire
        message, rank = self.wires[wire].popleft(), self.ranks[place]
        if isinstance(message, Probe):
            rank.detector.receive_probe(message)
            self.probe_all(place, message)
        elif isinstance(message, ProbeReply):
            rank.detector.receive_reply(source, message)
        else:
            rank.arrived += 1
            rank.work += self.draw.choice([0, 0, 1, 2])

    def reply(self, place: int) -> None:
        rank = self.ranks[place]
        reply = rank.detector.reply(rank.sent, rank.arrived, 1, 0, 0)
        if reply is not None:
            self.pass_on(place, reply)

    def pass_on(self, place: int, reply: ProbeReply) -> None:
        if place:
            self.send(place, parent(place), reply)
            return
        found = self.ranks[0].detector.judge(reply)
        if isinstance(found, Probe):
            self.probe_all(0, found)
        elif found is not None:
            self.state = found.state

    @property
    def moves(self) -> bool:
        values = any("value" in messages for messages in self.wires.values())
        return values or any(rank.work for rank in self.ranks)


@settings(max_examples=scaled(300))
@given(st.integers(1, 30), st.integers(0, 2**32))
def test_a_boundary_is_found_and_only_when_nothing_moves(ranks: int, seed: int) -> None:
    network = Network(ranks, seed)
    network.probe_all(0, network.ranks[0].detector.begin(stop_after=0))
    for _ in range(200_000):
        network.step()
        if network.state is not None:
            break
    assert network.state is Quiescence.BOUNDARY
    assert not network.moves


def test_one_round_is_not_enough() -> None:
    detector = QuiescenceDetector(0, 1)
    detector.begin(stop_after=0)
    first = detector.reply(0, 0, 1, 0, 0)
    assert first is not None
    assert isinstance(detector.judge(first), Probe)
    second = detector.reply(0, 0, 1, 0, 0)
    assert second is not None
    assert detector.judge(second) == Verdict(Quiescence.BOUNDARY)


def test_if_a_value_is_on_its_way_there_is_another_probe() -> None:
    detector = QuiescenceDetector(0, 1)
    detector.begin(stop_after=0)
    for _ in range(5):
        reply = detector.reply(1, 0, 1, 0, 0)
        assert reply is not None
        assert isinstance(detector.judge(reply), Probe)


def test_a_task_may_wait_for_one_that_has_stopped_otherwise_it_is_a_deadlock() -> None:
    assert ProbeReply(0, 0, 0, stopped=1, waiting=1, returned=0).state() is Quiescence.RESUME
    assert ProbeReply(0, 0, 0, stopped=0, waiting=1, returned=3).state() is Quiescence.DEADLOCK
    assert ProbeReply(0, 0, 0, stopped=0, waiting=0, returned=3).state() is Quiescence.END
    assert ProbeReply(0, 0, 0, stopped=2, waiting=0, returned=1).state() is Quiescence.BOUNDARY


def test_a_task_that_waits_at_the_start_of_its_step_is_at_the_boundary_too_unless_all_wait() -> None:
    assert ProbeReply(0, 0, 0, stopped=1, waiting=2, returned=0, at_start=2).state() is Quiescence.BOUNDARY
    assert ProbeReply(0, 0, 0, stopped=1, waiting=2, returned=0, at_start=1).state() is Quiescence.RESUME
    assert ProbeReply(0, 0, 0, stopped=0, waiting=2, returned=1, at_start=2).state() is Quiescence.DEADLOCK


class Loop(Network):
    """Ranks with one task each, which runs a loop. In every so many steps it sends a value along a ring."""

    def __init__(self, ranks: int, seed: int, every: int) -> None:
        super().__init__(ranks, seed)
        self.every = every
        self.begun = [0] * ranks
        self.limits = [StepLimits() for _ in range(ranks)]
        self.speeds = [self.draw.choice([1, 1, 2, 9]) for _ in range(ranks)]
        self.probes = 0

    def is_stopped(self, place: int) -> bool:
        return not self.is_waiting(place) and self.limits[place].stops(place, self.begun[place])

    def is_waiting(self, place: int) -> bool:
        return self.every > 0 and self.ranks[place].arrived < self.begun[place] // self.every

    def step(self) -> None:
        able = [place for place in range(len(self.ranks)) if not (self.is_waiting(place) or self.is_stopped(place))]
        choices: list[tuple[str, object]] = [("work", place) for place in able for _ in range(self.speeds[place])]
        choices += [("come", wire) for wire, messages in self.wires.items() if messages]
        choices += [("reply", place) for place in range(len(self.ranks)) if place not in able]
        what, whom = self.draw.choice(choices)
        getattr(self, what)(whom)

    def work(self, place: int) -> None:
        self.begun[place] += 1
        if self.every > 0 and self.begun[place] % self.every == 0:
            self.ranks[place].sent += 1
            self.send(place, (place + 1) % len(self.ranks), "value")

    def probe_all(self, place: int, probe: Probe) -> None:
        self.probes += place == 0
        self.limits[place].follow(probe, {place: self.begun[place]}, {})
        super().probe_all(place, probe)

    def reply(self, place: int) -> None:
        rank, begun, waits = self.ranks[place], self.begun[place], self.is_waiting(place)
        if waits:
            reply = rank.detector.reply(rank.sent, rank.arrived, 0, 1, 0, needed=begun)
        else:
            reply = rank.detector.reply(rank.sent, rank.arrived, 1, 0, 0, fewest=begun)
        if reply is not None:
            self.pass_on(place, reply)

    def find_boundary(self) -> None:
        """Announce a boundary as the scheduler does, and let the ranks find it."""
        self.state = None
        self.probe_all(0, self.ranks[0].detector.begin(self.begun[0] + 1, allowance=2))
        while self.state is None:
            self.step()


@pytest.mark.soak
@settings(max_examples=scaled(300))
@given(st.integers(2, 9), st.integers(1, 30), st.integers(0, 2000), st.integers(0, 2**32))
def test_tasks_that_do_the_same_steps_always_find_a_boundary(ranks: int, every: int, before: int, seed: int) -> None:
    """Although they may be far apart, and some wait for others that have stopped."""
    loop = Loop(ranks, seed, every)
    for _ in range(3):  # a boundary may lie before different steps, and is no obstacle to the next one
        for _ in range(before):
            loop.step()
        loop.find_boundary()
        assert loop.state is Quiescence.BOUNDARY
        assert all(map(loop.is_stopped, range(ranks)))
        assert not any("value" in messages for messages in loop.wires.values())
        for limits in loop.limits:
            limits.clear()


@given(st.integers(2, 9), st.integers(0, 2**32))
def test_a_boundary_does_not_wait_until_a_slow_task_has_as_many_steps(ranks: int, seed: int) -> None:
    loop = Loop(ranks, seed, every=0)
    loop.begun = [loop.draw.randrange(10**9) for _ in range(ranks)]
    before = list(loop.begun)
    loop.find_boundary()
    assert loop.state is Quiescence.BOUNDARY
    assert sum(loop.begun) - sum(before) <= 10**6, "they only go on until the probe arrives"


def test_if_no_stopped_task_is_behind_all_go_on_without_a_boundary() -> None:
    assert _found(needed=5, fewest=5) == Verdict(Quiescence.RESUME)
    assert _found(needed=5, fewest=4) == Probe(3, stop_after=5, allowance=4)


def _found(needed: int, fewest: int) -> Verdict | Probe | None:
    """Return what follows when one of two tasks has stopped, and the other one waits for it."""
    detector = QuiescenceDetector(0, 1)
    detector.begin(stop_after=4, allowance=2)
    found: Verdict | Probe | None = None
    for _ in range(2):
        reply = detector.reply(0, 0, stopped=1, waiting=1, returned=0, needed=needed, fewest=fewest)
        assert reply is not None
        found = detector.judge(reply)
    return found
