"""Steps that a generator hands to a caller which counts them are refused. See also `corpus/generators`."""

from __future__ import annotations

import numpy as np
import pytest

import taskgraph as tg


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


def counts(comm):
    for _, _ in enumerate(Simulation(comm).advance(3)):
        pass


def collects(comm):
    return [time for time, _ in Simulation(comm).advance(3)]


def adds(comm):
    return sum(time for time, _ in Simulation(comm).advance(3))


@pytest.mark.parametrize("program", [counts, collects, adds])
def test_what_counts_or_collects_the_steps_of_a_generator_is_refused(program):
    with pytest.raises(tg.UsageError, match="generator would be lost"):
        tg.run(program, progress="off")
