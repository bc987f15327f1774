"""A pool gives the result of the built-in `map`, where each call gets one joint copy and its seed."""

from __future__ import annotations

import itertools
import pickle
import random
import tempfile
from collections import Counter
from pathlib import Path

import cloudpickle
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import taskgraph as tg
from taskgraph.graph.random_streams import call_apart

SCRIPT = """
import os, random, numpy as np
SCALE, calls = {scale}, 0
DATA = [[0.0], [0.0], [0.0] * 5000, np.zeros(5000), [0.0] * 5000]

def count():
    global calls
    calls += 1

def make(own, draws, log):
    def work(item, first, holder, callback):
        with open(log, "a") as file:
            file.write(".")
        if item == 0:
            raise KeyError(SCALE)
        first[0] += 1
        holder["second"][0] += 10
        own[0] += 100
        callback()
        noise = (random.random(), np.random.rand()) if draws else None
        return item {operator} SCALE, first[0], holder["second"][0], own[0], calls, noise
    return work
"""
INDICES = st.integers(0, 4)
CALLS = st.tuples(st.integers(0, 3), INDICES, INDICES)
MAPS = st.tuples(INDICES, st.booleans(), st.lists(CALLS, min_size=1, max_size=3))
EDITS = st.sampled_from([(2, "*", 0), (2, "*", 0), (3, "*", 0), (2, "-", 0), (2, "*", 1)])


@pytest.fixture(autouse=True, scope="module")
def no_modules_of_other_tests():
    """Hide the hundreds of modules that pytest has collected. Each pool would check them all for edits."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("taskgraph.pools.sources.source_files", lambda modules: ())
        patch.setattr(
            "taskgraph.state.objects.random_state.digest_of_seeded", lambda with_python: ""
        )  # nor their seeds
        yield


class Stopped(Exception):
    pass


def program(map_, maps, scale, operator, log):
    script = {"__name__": "__main__"}
    exec(SCRIPT.format(scale=scale, operator=operator), script)
    data, results = script["DATA"], []
    for own, draws, calls in maps:
        items = [(item, data[first], {"second": data[second]}, script["count"]) for item, first, second in calls]
        results += map_(script["make"](data[own], draws, log), items)
    return results


def serial_map(seed):
    numbers = itertools.count()

    def map_(function, items):
        number = next(numbers)

        def call(index, arguments):
            copy, arguments = pickle.loads(cloudpickle.dumps((function, arguments)))
            try:
                return call_apart((seed, number, index), lambda: copy(*arguments))
            except KeyError as error:
                return repr(error)

        return map(call, itertools.count(), items)

    return map_


def run_and_stop(directory, maps, scale, operator, seed):
    """Return the results of a pool, and how many calls it has computed."""
    (log := Path(directory, "log")).write_text("")

    def main(pool):
        def map_(function, items):
            futures = pool._submit_all(function, items, star=True)
            return [repr(future.exception()) if future.exception() else future.result() for future in futures]

        raise Stopped(program(map_, maps, scale, operator, str(log)))

    with pytest.raises(Stopped) as stopped:
        tg.pool(main, checkpoint=f"{directory}/saved", seed=seed, resume="changed", max_lost_s=0.1)
    return stopped.value.args[0], len(log.read_text())


def reusable(maps, edit):
    """Return the calls that succeed, each with its position if it draws."""
    return Counter(
        (edit, own, call, draws and (number, index))
        for number, (own, draws, calls) in enumerate(maps)
        for index, call in enumerate(calls)
        if call[0]
    )


@pytest.mark.soak
@settings(max_examples=30, deadline=None)
@given(st.lists(MAPS, min_size=1, max_size=3), st.data())
def test_any_calls_give_the_serial_results_across_edits_and_resumes(maps, data):
    recorded = Counter()
    with tempfile.TemporaryDirectory() as directory:
        for _ in range(3):
            order = data.draw(st.permutations(maps))[: data.draw(st.integers(1, 3))]
            scale, operator, seed = edit = data.draw(EDITS)
            results, computed = run_and_stop(directory, order, *edit)
            assert results == program(serial_map(seed), order, scale, operator, f"{directory}/serial")
            assert computed <= len(results) - (recorded & reusable(order, edit)).total()
            recorded = reusable(order, edit)


def test_the_seeds_are_those_of_the_last_release():
    drawn = tg.pool(
        lambda pool: list(pool.map(lambda _: (random.randrange(1000), np.random.randint(1000)), "ab")), seed=0
    )
    assert drawn == [(527, 506), (223, 685)]


PLAIN = """
import math
total = 0
def add(item, factor=2):
    global total
    total += factor * item
    add.calls = getattr(add, "calls", 0) + 1
def work(item):
    add(item)
    return math.floor(total), add.calls
"""


def test_functions_without_mutable_data_are_new_for_each_call_too():
    exec(PLAIN, script := {"__name__": "__main__"})
    assert tg.pool(lambda pool: list(pool.map(script["work"], [1, 2, 3]))) == [(2, 1), (4, 1), (6, 1)]


def test_a_method_shares_its_object_with_the_items():
    class Herd:
        def __init__(self):
            self.animals = [[] for _ in range(3)]

        def feed(self, animal):
            animal.append(1)
            return [len(one) for one in self.animals]

    herd = Herd()
    assert tg.pool(lambda pool: list(pool.map(herd.feed, herd.animals))) == np.eye(3).tolist()


def test_an_argument_that_the_function_shares_is_read_anew_after_a_generator_has_run():
    state = [0]

    def refilled():
        for state[0] in range(3):
            yield state

    results = tg.pool(lambda pool: list(pool.map(lambda one: (one[0], one is state), refilled())))
    assert results == [(0, True), (1, True), (2, True)]
