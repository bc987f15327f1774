"""The ways in which ordinary classes keep state. A program draws some of them, and protects none."""

import collections
import functools
import weakref

import numpy as np

from tests.kills.values import PRIME

LATE = 3
"""The epoch of a program in which constants first change, and late attributes appear."""


class Rebinding:
    def __init__(self, task):
        self.count, self.velocity, self.x = 0, 0.0, np.full(3000, task)

    def advance(self, seen, epoch, generators):
        self.count, self.velocity = self.count + 1, 0.5 * self.velocity + seen
        self.x = (self.x + self.count) % PRIME
        return int(self.velocity) + self.x[-1]


class SwappedBuffers:
    def __init__(self, task):
        self.old, self.new = np.arange(2500) + task, np.empty(2500, int)
        self.old_end, self.new_end = self.old[-5:], self.new[-5:]

    def advance(self, seen, epoch, generators):
        np.remainder(self.old + seen, PRIME, out=self.new)
        self.old, self.new, self.old_end, self.new_end = self.new, self.old, self.new_end, self.old_end
        return self.old_end.sum()


class Containers:
    def __init__(self, task):
        self.history, self.memo, self.window, self.residues = [], {}, collections.deque([task], maxlen=2), set()
        self.alias = {"history": self.history}

    def advance(self, seen, epoch, generators):
        self.history.append(seen)
        self.window.append(self.memo.setdefault(seen % 3, seen))
        self.residues.add(seen % 5)
        return sum(self.alias["history"]) + sum(self.window) + sum(self.residues)


class Constants:
    """A large array and a small one, of which one element changes once, and an array that never changes."""

    def __init__(self, task):
        self.large, self.small, self.fixed = np.arange(5000) + task, np.ones(4, int), np.arange(4000) * task

    def advance(self, seen, epoch, generators):
        if epoch == LATE:
            self.large[1234] += seen
            self.small[1] += 1
        return self.large[1234] + self.small.sum() + self.fixed[epoch]


class LateAttributes:
    def __init__(self, task):
        self.task, self.is_warming_up = task, True

    @functools.cached_property
    def first(self):
        return self.last

    def advance(self, seen, epoch, generators):
        self.last = seen
        if epoch == LATE:
            self.late = np.array([seen])
            del self.is_warming_up
        return self.first + getattr(self, "late", [0])[0] + hasattr(self, "is_warming_up")


class OwnGenerators:
    def __init__(self, task):
        calls = task

        def count():
            nonlocal calls
            calls += 1
            return calls

        self.rng, self.count, self.squares = np.random.default_rng(task), count, (n * n for n in range(10**6))

    def advance(self, seen, epoch, generators):
        return self.rng.integers(PRIME) + self.count() + next(self.squares)


class GlobalGenerators:
    def __init__(self, task):
        self.is_seeded = False

    def advance(self, seen, epoch, generators):
        of_numpy, of_python = generators
        if not self.is_seeded:
            of_numpy.seed(seen)
            of_python.seed(seen)
            self.is_seeded = True
        return int(1000 * of_numpy.standard_normal()) + int(1000 * of_python.gauss(0, 1))


class Mortal:
    def __init__(self, ends, number):
        self.ends, self.number = ends, number

    def __del__(self):
        self.ends.append(self.number)


class Mortals:
    """Objects that end when they are dropped, as weak containers and finalizers see."""

    def __init__(self, task):
        self.ends = []
        self.herds = {"a": [Mortal(self.ends, task + n) for n in range(6)], "b": [Mortal(self.ends, -1)]}
        self.known = weakref.WeakSet(one for herd in self.herds.values() for one in herd)

    def advance(self, seen, epoch, generators):
        self.herds["a"], self.herds["b"] = self.herds["b"], self.herds["a"]
        self.herds["a"] = [*self.herds["a"][1 + seen % 2 :], new := Mortal(self.ends, seen % 100)]
        self.known.add(new)
        weakref.finalize(new, self.ends.append, epoch).atexit = False
        return sum(one.number for one in self.known) + sum(self.ends) + 1000 * len(self.ends)


class Population:
    """Many small objects, of which all change from some epoch on, and one is shared."""

    class Agent:
        def __init__(self, number):
            self.number, self.wealth, self.friends = number, 1.0, [number + 1]

    def __init__(self, task):
        self.agents = [self.Agent(task + n) for n in range(1100)]
        self.chosen = None

    def advance(self, seen, epoch, generators):
        for agent in self.agents if epoch >= LATE else ():
            agent.wealth += agent.number % 3
        last, self.chosen = self.chosen, self.agents[seen % 1100]
        return int(last.wealth + last.friends[0]) if last else 0


HABITS = {
    cls.__name__: cls
    for cls in (
        Rebinding, SwappedBuffers, Containers, Constants, LateAttributes, OwnGenerators, GlobalGenerators, Mortals,
        Population,
    )
}  # fmt: skip
