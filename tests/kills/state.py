"""What a task computes. Each value that it gets changes all that it puts afterwards, and its result."""

import random
import zlib

import numpy as np

from tests.kills import values
from tests.kills.habits import HABITS
from tests.kills.values import PRIME

MOST_KEPT = 3


def first_replica(program):
    return np.arange(program.width)


def updated(replica, value):
    return (31 * replica + values.digest(value)) % PRIME


class State:
    """The state of one task in one program.

    Attributes
    ----------
    seen
        One number: a checksum of all that the task has got.
    kept
        The latest values of the flows that it keeps.
    """

    def __init__(self, program, task):
        self.seen = np.array([task + 1])
        self.table = np.arange(program.tables[task] if program.tables else 1) + task
        self.common = np.arange(program.width)
        self.kept = []
        self.habits = [HABITS[name](task) for name in program.habits]

    def mix(self, *numbers):
        self.seen[0] = zlib.crc32(np.array([self.seen[0], *numbers], np.int64))

    def absorb(self, flow, value):
        """Use a value that the task has got."""
        self.mix(values.digest(value))
        if flow.get in ("change", "twice"):
            values.overwrite(value)
        elif flow.get == "keep":
            self.kept.append(value)
            if len(self.kept) > MOST_KEPT:
                values.overwrite(self.kept.pop(0))

    def value(self, flow, task, number=0):
        """Return one of the values that a task puts into a flow."""
        kind, seed = flow.odd_value if task in flow.odd else flow.value, (int(self.seen[0]) + 101 * number) % PRIME
        return self.table[: flow.size] if kind == "own table" else values.KINDS[kind](seed, flow.size)

    def contribution(self, flow, task):
        """Return what a task puts into a collective."""
        if flow.kind == "exchange":
            chosen = [other for other in flow.group if (int(self.seen[0]) >> other % 24) % 4]
            return {other: self.value(flow, task, other) for other in reversed(chosen)}
        if flow.kind not in ("scatter", "reduce_scatter") or (task in flow.odd and flow.odd_value == "absent"):
            return self.value(flow, task)
        items = [self.value(flow, task, other) for other in flow.group]
        return np.stack(items) if flow.as_rows else items

    def advance(self, program, task, epoch, generators=(np.random, random)):
        """End an epoch. The table changes everywhere, in many places, in one place, or not at all."""
        for habit in self.habits:
            self.mix(habit.advance(int(self.seen[0]), epoch, generators))
        self.mix(self.table[epoch % len(self.table)], self.common[-1], *map(values.digest, self.kept))
        stride = (1, program.stride, program.stride, len(self.table), None)[(epoch + program.spelling) % 5]
        if stride is not None:
            self.table[::stride] += self.seen[0] % PRIME
        self.common += epoch + (task in program.dissenters)

    def result(self, program):
        """Return the result of the task. It lies in the state, and differs from what a restore would put there."""
        np.negative(self.table, out=self.table)
        return [self.seen, self.table if program.returns_tables else zlib.crc32(self.table), self.common]
