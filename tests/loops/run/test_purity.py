"""Functions that a program must not cache, because a restart with an empty cache would change its result."""

from __future__ import annotations

import functools
import random
from random import gauss

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.loops.run.process.purity import side_effect

calls = 0


def draws(x):
    return x + random.gauss(0, 1)


def draws_by_an_imported_function(x):
    return x + gauss(0, 1)


def draws_from_numpy(x):
    return np.random.normal(x)


def draws_in_another_function(x):
    return 2 * draws_from_numpy(x)


def draws_in_a_generator_expression(x):
    return tuple(random.random() for _ in range(x))


def draws_in_an_inner_function(x):
    from numpy import random as draw

    def one():
        return draw.normal()

    return one() + x


def counts_in_an_inner_function(x):
    def count():
        global calls
        calls += x

    count()


def has_its_own_generator_of_python(seed):
    return random.Random(seed).random()


def counts_within_itself(x, place):
    found, numbers = 0, [0] * x
    numbers[place] += 1

    def count():
        nonlocal found
        found += 1

    count()
    return found or numbers


def sets_an_attribute_of_a_new_object(x):
    x = Problem()
    x.calls = 3
    return name_it(x)


def name_it(problem):
    problem.name = "new"
    return problem


def has_its_own_generator(x):
    return np.random.default_rng(x).normal()


def has_an_option_of_that_name(x):
    return np.ones(x.get("random", 3))


def counts(self, x):
    self.calls += 1
    return x


def remembers(self, x):
    self.last = x
    return x


def counts_outside(x):
    global calls
    calls += 1
    return x


def makes_an_object(x):
    array = np.full(3, x)
    array.flags.writeable = False
    return array


@pytest.mark.parametrize(
    ("function", "effect"),
    [
        (draws, "draws random numbers"),
        (draws_by_an_imported_function, "draws random numbers"),
        (draws_from_numpy, "draws random numbers"),
        (draws_in_another_function, "draws random numbers"),
        (counts, "changes self.calls"),
        (remembers, "changes self.last"),
        (counts_outside, "changes calls"),
        (draws_in_a_generator_expression, "draws random numbers"),
        (draws_in_an_inner_function, "draws random numbers"),
        (counts_in_an_inner_function, "changes calls"),
        (has_its_own_generator, None),
        (has_its_own_generator_of_python, None),
        (counts_within_itself, None),
        (sets_an_attribute_of_a_new_object, None),
        (makes_an_object, None),
        (has_an_option_of_that_name, None),
    ],
)
def test_a_side_effect_is_found(function, effect):
    assert side_effect(function) == effect


@functools.cache
def measure(x):
    return x + random.random()


class Problem:
    def __init__(self):
        self.calls = 0

    @functools.cache  # noqa: B019
    def solve(self, x):
        self.calls += 1
        return x


def solves(comm):
    problem = Problem()
    for step in comm.steps(5):
        problem.solve(step % 2)
    return problem.calls


def measures(comm):
    total = 0
    for step in comm.steps(5):
        total += measure(step % 3)
    return total


class Gas:
    def __init__(self):
        self.v = np.ones(3)

    def energy(self, factor=1):
        return factor * float(self.v @ self.v)

    @functools.cache  # noqa: B019
    def first_energy(self):
        return self.energy()

    @functools.lru_cache(maxsize=2)  # noqa: B019
    def scaled(self, *, factor):
        return self.energy(factor)


def compares_with_the_start(comm):
    gas, found = Gas(), []
    for _ in comm.steps(5):
        gas.v *= 2
        found.append((gas.first_energy(), gas.scaled(factor=3)))
    return found


def test_a_cached_method_remembers_what_it_has_returned_for_an_object_of_the_loop():
    for rehearse in (0, 1):
        assert tg.run(compares_with_the_start, tasks=2, progress="off", rehearse=rehearse) == 5 * [(12.0, 36.0)]


@functools.cache
def squares(n):
    return [i * i for i in range(n)]


@functools.cache
def cubes(n):
    return [i**3 for i in range(n)]


def remembers_the_first_value(comm):
    x, found = np.ones(3), []

    @functools.cache
    def first():
        return x.sum()

    for step in comm.steps(5):
        x *= 2
        found.append(first() + len(squares(step)) + len(cubes(step)))
    return found


def test_caches_of_the_function_and_of_the_module_do_not_disturb_each_other():
    for rehearse in (0, 1):
        assert tg.run(remembers_the_first_value, progress="off", rehearse=rehearse) == [6.0, 8.0, 10.0, 12.0, 14.0]


@pytest.mark.parametrize(
    ("program", "message"),
    [
        (measures, "global measure is cached, but draws random numbers"),
        (solves, r"global Problem\.solve is cached, but changes self\.calls"),
    ],
)
def test_a_program_that_caches_it_is_refused(program, message):
    with pytest.raises(tg.UsageError, match=message):
        tg.run(program, progress="off")
