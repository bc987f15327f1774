"""Which tasks move and when, in a model of a job whose true work and true speeds are known."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest

from taskgraph.core.protocol.balance import Judge, Trigger
from taskgraph.core.protocol.decision import Decision, initial_decision
from taskgraph.core.protocol.moves import expected_relief, taken_over
from taskgraph.core.protocol.placement import Layout, assign, relocate
from taskgraph.core.protocol.slowness import Slowness

EPOCHS_OF_A_MOVE = 5
"""A move takes at most this many epochs: two snapshots have to become safe."""


class Job:
    """Feeds the root with the windows of a job, and makes the moves that it asks for at once."""

    def __init__(self, hosts, per_host, tasks, *, epoch_s=0.12, noise=0.02, epochs=10**6, setup_s=0.0, balance=True):
        host_of = {rank: f"h{rank // per_host}" for rank in range(hosts * per_host)}
        self.decision = initial_decision(host_of, assign(tasks, list(host_of.values()), 1, "buddy"))
        self.work = np.full(tasks, epoch_s / max(1, round(tasks / len(host_of))))
        self.slowness = np.ones(len(host_of))
        self._noise, self._epochs, self._setup_s, self._balance = noise, epochs, setup_s, balance
        self._rng, self.known = np.random.default_rng(0), Slowness(tasks)
        self.epoch, self.now, self.moves = 0, 0.0, []
        self._adopt(self.decision)

    @property
    def primaries(self):
        return np.array(self.decision.layout.primaries)

    @property
    def epoch_s(self):
        return np.bincount(self.primaries, self.work * self.slowness[self.primaries]).max()

    def slow_down(self, host, factor):
        self.slowness[list(self.decision.ranks_of[host])] = factor

    def lose(self, *ranks):
        before = self.decision
        host_of = {rank: host for rank, host in before.host_of.items() if rank not in ranks}
        holders = [before.hosts_of(task) & set(host_of.values()) for task in range(len(self.work))]
        layout = relocate(before.layout, host_of, holders, 1, "buddy")
        self._adopt(
            replace(before, host_of=host_of, layout=layout, taken_over=taken_over(before, host_of), is_move=False)
        )

    def run(self, seconds=0.0, epochs=0):
        until_s, until = self.now + seconds, self.epoch + epochs
        while self.now < until_s or self.epoch < until:
            self._window()
        return self

    def _adopt(self, decision):
        self.decision = decision = replace(decision, boundary=self.epoch)
        self.known.adopt(decision, self.now)
        uneven = sum(move.trigger is Trigger.UNEVEN_WORK for move in self.moves)
        self.judge = Judge(decision, decision.live, self._epochs, self.known, uneven, self.now)

    def _window(self):
        epochs = math.ceil(0.5 / self.epoch_s)
        self.epoch, self.now = self.epoch + epochs, self.now + epochs * self.epoch_s
        seconds = self.work * self.slowness[self.primaries] * self._rng.lognormal(0, self._noise, len(self.work))
        self.known.add(seconds, self.epoch, self.now)
        found = self.judge.add(seconds, self._setup_s, self.epoch, self.now)
        if found is not None and (self._balance or found.trigger is Trigger.TAKEOVER):
            self.moves.append(found)
            if found.trigger is Trigger.SLOW_RANKS:
                self.known.accuse()
            host_of, tasks = self.decision.host_of, range(len(self.work))
            placed = Layout(tuple((rank,) for rank in found.primaries))
            layout = relocate(placed, host_of, [set() for _ in tasks], 1, "buddy")
            self._adopt(replace(self.decision, layout=layout, is_move=True))


# ---- after a loss ----


@pytest.mark.parametrize(
    ("shape", "lost"), [((4, 3, 11), [2]), ((4, 3, 8), [3, 4, 5]), ((5, 3, 12), [3, 4, 5])], ids=str
)
def test_idle_ranks_anywhere_take_the_tasks_that_were_taken_over_and_no_others(shape, lost):
    job = Job(*shape, balance=False).run(10)
    before = job.primaries
    job.lose(*lost)
    assert job.epoch_s == pytest.approx(0.24) and len(set(expected_relief(job.decision))) == shape[2]
    job.run(epochs=4)
    assert job.epoch_s == pytest.approx(0.12)
    job.run(600)
    assert len(job.moves) == 1 and set(before[job.primaries != before]) <= set(lost)
    assert Decision.decode(job.decision.encode()).taken_over == job.decision.taken_over != ()


@pytest.mark.parametrize(
    ("shape", "lost", "options"),
    [
        ((4, 3, 12), [5], {}),
        ((4, 3, 11), [3, 4, 5], {}),
        ((4, 3, 11), [2], {"epochs": 100}),
        ((4, 3, 11), [2], {"epochs": 1000, "setup_s": 100.0}),
    ],
    ids=["no spare", "too few spares", "near the end", "slow init"],
)
def test_no_task_moves_after_a_loss_unless_it_pays(shape, lost, options):
    job = Job(*shape, balance=False, **options).run(10)
    job.lose(*lost)
    assert not job.run(60).moves
    assert (expected_relief(job.decision) is None) == (not options)


def test_an_epoch_is_never_said_to_be_shorter_than_the_work_of_the_busiest_rank():
    job = Job(4, 3, 11, balance=False).run(10)
    job.lose(2)
    early = job.judge.add(job.work, 0.0, job.epoch + 2, job.now + 1.7 * job.epoch_s)
    assert early.saved_s / early.epoch_s == pytest.approx(0.5)


# ---- slow hosts ----


@pytest.mark.parametrize("epoch_s", [0.001, 0.12, 0.6, 60.0])
@pytest.mark.parametrize("age", [30, 3000])
@pytest.mark.parametrize(("tasks", "best"), [(8, 1), (96, 1.25)])
def test_work_leaves_a_slow_host_within_ten_epochs_or_five_seconds(epoch_s, age, tasks, best):
    job = Job(4, 3, tasks, epoch_s=epoch_s).run(3, epochs=age)
    job.slow_down("h1", 2.0)
    epoch, now = job.epoch, job.now
    while not job.moves and job.epoch < epoch + 10**4:
        job.run(epochs=1)
    assert job.epoch - epoch + EPOCHS_OF_A_MOVE <= 10 or job.now - now + EPOCHS_OF_A_MOVE * 2 * epoch_s <= 5
    job.run(60, epochs=200)
    assert job.epoch_s <= 1.01 * best * epoch_s and len(job.moves) == 1
    assert job.known.of == pytest.approx(dict.fromkeys([3, 4, 5], 2.0), rel=0.15)


@pytest.mark.parametrize(("tasks", "best"), [(8, 1), (96, 11 / 8)])
@pytest.mark.parametrize("age", [0, 10])
def test_a_very_slow_host_is_left_also_if_it_was_slow_from_the_start(tasks, best, age):
    job = Job(4, 3, tasks).run(age)
    job.slow_down("h1", 10.0)
    assert job.run(300).epoch_s <= 1.1 * best * 0.12 and len(job.moves) <= 2


def test_a_single_slow_rank_is_told_from_its_host():
    job = Job(4, 3, 11).run(10)
    job.slowness[4] = 3.0
    assert job.run(60).epoch_s == pytest.approx(0.12) and list(job.known.of) == [4]


def test_a_host_that_has_recovered_gets_its_work_back():
    job = Job(4, 3, 96).run(10)
    job.slow_down("h1", 2.0)
    job.run(60).slow_down("h1", 1.0)
    assert job.run(60).epoch_s <= 1.13 * 0.12 and not job.known.of


def test_a_slow_host_is_not_mistaken_for_a_long_task_when_nothing_can_move():
    job = Job(4, 3, 12).run(10)
    job.slow_down("h1", 2.0)
    reasons = {job.run(epochs=1).judge.why_no_move for _ in range(100)}
    assert not job.moves and set(job.known.suspects) == {3, 4, 5}
    assert any("spare ranks" in why for why in reasons) and not any("Split" in why for why in reasons)


# ---- what must not move ----


@pytest.mark.parametrize("tasks", [8, 12, 96])
@pytest.mark.parametrize("epoch_s", [0.001, 2.0])
def test_noise_moves_nothing(tasks, epoch_s):
    assert not Job(4, 3, tasks, epoch_s=epoch_s, noise=0.1).run(500, epochs=1000).moves


def test_a_hiccup_moves_nothing():
    job = Job(4, 3, 8).run(10)
    for _ in range(50):
        job.slow_down("h1", 2.0)
        job.run(0.8).slow_down("h1", 1.0)
        job.run(5)
    assert not job.moves


def test_all_hosts_becoming_slower_moves_nothing():
    job = Job(4, 3, 8).run(10)
    job.work *= 3
    assert not job.run(60).moves


@pytest.mark.parametrize(("tasks", "most_moves"), [(8, 1), (12, 0)])
def test_a_task_that_keeps_growing_moves_at_most_once_and_slows_no_other(tasks, most_moves):
    job = Job(4, 3, tasks).run(10)
    for _ in range(6):
        job.work[2] *= 1.5
        assert job.run(60).epoch_s == job.work[2]
    assert len(job.moves) <= most_moves and not job.known.of


def test_work_that_wanders_moves_ever_more_rarely():
    job = Job(4, 3, 8).run(10)
    for turn in range(200):
        job.work[:] = 0.12
        job.work[turn % 8] = 0.36
        job.run(10)
    assert len(job.moves) <= 4


# ---- uneven work ----


def lopsided(work, **options):
    """Return a job with four tasks on two ranks of one host."""
    job = Job(1, 2, 4, noise=0.0, **options)
    job.work[:] = work
    return job


def test_uneven_work_counts_once_a_second_sample_confirms_it():
    job = lopsided([1.0, 1.0, 0.0, 0.0]).run(epochs=11)
    assert not job.moves
    (move,) = job.run(epochs=1).moves
    assert (job.epoch_s, move.trigger, move.busiest, move.saved_s) == (1.0, Trigger.UNEVEN_WORK, 0, 1.0)
    assert len(job.run(epochs=100).moves) == 1 and not job.known.of


@pytest.mark.parametrize(
    ("work", "options", "why"),
    [
        ([1.0, 1.0, 0.0, 0.0], {"epochs": 14}, "a move would cost about 8.10 s, and save only 2.00 s"),
        (
            [1.0, 1.0, 0.0, 0.0],
            {"epochs": 1000, "setup_s": 500.0},
            "a move would cost about 508.10 s, and save only 988.00 s",
        ),
        ([0.0, 1.0, 0.0, 0.0], {}, "task 1 alone takes about as long as the busiest rank. Split that task"),
        ([5.0, 0.1, 1.0, 1.0], {}, "task 0 alone takes about as long as the busiest rank. Split that task"),
        ([1.0, 1.1, 0.9, 1.0], {}, ""),
    ],
)
def test_uneven_samples_without_a_move_have_a_reason(work, options, why):
    job = lopsided(work, **options).run(epochs=12)
    assert (job.moves, job.judge.why_no_move) == ([], why)


def test_uneven_work_that_changes_sides_moves_ever_more_rarely():
    job = lopsided([1.0, 1.0, 0.1, 0.1])
    for _ in range(100):
        job.run(epochs=20)
        job.work[:] = np.where(job.primaries == job.primaries[job.work.argmin()], 1.0, 0.1)
    assert len(job.moves) <= 6
