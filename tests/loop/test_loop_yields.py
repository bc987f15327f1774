"""Generators in loop programs: a restored one continues where it had stopped."""

from __future__ import annotations

import numpy as np
import pytest

import taskgraph as tg


def batches(data, rng):
    while True:
        order = rng.permutation(len(data))
        for at in range(0, len(data), 3):
            yield data[order[at : at + 3]]


def made_before_the_loop(comm):
    rng, total = np.random.default_rng(comm.rank), 0.0
    drawn = batches(np.arange(20.0), rng)
    for _ in comm.steps(20):
        total = 1.1 * total + next(drawn).sum() + rng.random()
    return total


def made_in_the_loop(comm):
    total = 0
    for step in comm.steps(20):
        if step % 7 == 0:
            numbers = (first * one for first in (step,) for one in range(100))
        total = 2 * total + next(numbers)
    return total


def ended(comm):
    numbers, total = (one for one in range(5)), 0
    for step in comm.steps(10):
        squares = (one * one for one in range(3))
        total += next(numbers, -step) + sum(squares)
    return total, list(numbers), list(squares)


class Tree:
    def __init__(self, depth):
        self.depth, self.seen = depth, []

    def walk(self, depth):
        if depth:
            yield from self.walk(depth - 1)
            self.seen.append(depth)
            yield self, depth
            yield from self.walk(depth - 1)


def within_each_other(comm):
    tree = Tree(4)
    walk = tree.walk(4)
    for _ in comm.steps(10):
        owner, depth = next(walk)
        assert owner is tree
    return depth, len(tree.seen), [depth for _, depth in walk]


def receives_values(comm):
    def adder():
        total = 0
        while True:
            total += yield total

    adds = adder()
    next(adds)
    for step in comm.steps(10):
        total = adds.send(step)
    return total


def behind_other_iterators(comm):
    pairs, total = enumerate(map(abs, (2 * one for one in range(100)))), 0
    for _ in comm.steps(10):
        total += sum(next(pairs))
    return total


@pytest.mark.parametrize(
    "program",
    [made_before_the_loop, made_in_the_loop, ended, within_each_other, receives_values, behind_other_iterators],
)
def test_a_generator_continues_where_it_had_stopped(program):
    whole = tg.run(program, progress="off")
    assert tg.run(program, progress="off", rehearse=1) == whole


class Simulation:
    def __init__(self, comm):
        self.comm, self.u, self.is_done = comm, np.arange(6.0) + comm.rank, False

    def advance(self, steps):
        time = 0.0
        for _ in self.comm.steps(steps):
            self.u = self.u + 0.1 * np.roll(self.u, 1)
            time += 0.1
            yield time, self.u
        self.is_done = True


def takes_all(comm):
    simulation, sums = Simulation(comm), []
    for _, u in simulation.advance(12):
        sums.append(comm.allreduce(u.sum()))
    return simulation.is_done, sums


def stops_early(comm):
    simulation, sums = Simulation(comm), []
    for time, u in simulation.advance(12):
        sums.append(comm.allreduce(u.sum()))
        if time > 0.65:
            break
    for step in comm.steps(5):
        sums.append(comm.allreduce(step))
    return simulation.is_done, sums


@pytest.mark.parametrize("program", [takes_all, stops_early])
def test_the_loop_may_be_in_a_generator(program):
    whole = tg.run(program, tasks=2, progress="off")
    assert len(whole[1]) == 12
    assert tg.run(program, tasks=2, progress="off", rehearse=1) == whole


def counts(comm):
    for _, _ in enumerate(Simulation(comm).advance(3)):
        pass


def collects(comm):
    return [time for time, _ in Simulation(comm).advance(3)]


def adds(comm):
    return sum(time for time, _ in Simulation(comm).advance(3))


@pytest.mark.parametrize("program", [counts, collects, adds])
def test_what_counts_or_collects_the_steps_of_a_generator_is_refused(program):
    with pytest.raises(tg.UsageError, match="the caller of a generator has counted would be lost"):
        tg.run(program, progress="off")


def within_except(comm):
    def numbers():
        try:
            raise KeyError("handled")
        except KeyError:
            yield from range(4)
            raise

    drawn = numbers()
    next(drawn)
    for _ in comm.steps(3):
        last = next(drawn)
    with pytest.raises(KeyError, match="handled"):
        next(drawn)
    return last


def test_a_generator_may_stop_while_it_handles_an_exception():
    assert tg.run(within_except, progress="off", rehearse=1) == 3
