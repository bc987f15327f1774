"""`ctx.rng` has the numbers of NumPy's own seeding, which checkpoints of every release rely on."""

from __future__ import annotations

import pickle

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from taskgraph._native.tasks.seeding import EpochGenerators


def by_numpy(seed, task, epoch):
    return np.random.default_rng(np.random.SeedSequence(seed, spawn_key=(task, epoch)))


def drawn(rng):
    return rng.integers(9, size=3, dtype=np.uint32).tolist(), rng.random(), rng.spawn(1)[0].random()


@given(st.integers(0, 2**128 - 1), st.integers(0, 2**31 - 1), st.lists(st.integers(0, 2**62), max_size=4))
def test_each_epoch_has_the_numbers_of_numpy(seed, task, epochs):
    generators = EpochGenerators(seed, task)
    for epoch in epochs:
        assert drawn(generators.of_epoch(epoch)) == drawn(by_numpy(seed, task, epoch))


def test_a_generator_that_somebody_keeps_goes_on_undisturbed():
    generators = EpochGenerators(1, 2)
    first, bits = generators.of_epoch(0), generators.of_epoch(1).bit_generator
    generators.of_epoch(2)
    assert drawn(first) == drawn(by_numpy(1, 2, 0))
    assert drawn(np.random.Generator(bits)) == drawn(by_numpy(1, 2, 1))


def test_its_pickle_needs_only_numpy():
    data = pickle.dumps(EpochGenerators(1, 2).of_epoch(3))
    assert b"taskgraph" not in data
    assert drawn(pickle.loads(data)) == drawn(by_numpy(1, 2, 3))
