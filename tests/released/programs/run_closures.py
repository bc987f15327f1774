"""A job of `tg.run` with classes of each kind, a cached function, and closures from before its loop and from a step."""

import dataclasses
import enum
import functools
import os
import time
import typing

from sample import reached, report

import taskgraph as tg


class Phase(enum.Enum):
    EVEN = 0
    ODD = 1


@dataclasses.dataclass
class Particle:
    place: int
    trail: list[int] = dataclasses.field(default_factory=list)


class Pair(typing.NamedTuple):
    left: int
    right: int = 2


def counter(count):
    def advance(by: int) -> int:
        nonlocal count
        count += sum(one for one in range(by))
        return count

    return advance


def compute(comm):
    offset = comm.rank + 1

    @functools.cache
    def shifted(number: int):
        return number + offset

    particle, phase, pair, early, rules = Particle(1), Phase.EVEN, Pair(1), counter(0), []
    for step in comm.steps(10):
        reached(comm.rank, step)
        time.sleep(0.05 if "STOP_AT" in os.environ else 0)  # so that the stop comes before the last step
        if step == 1:
            rules = [counter(5), *[lambda x, by=by: x * by % 101 for by in (2, 3)]]
        phase, pair = Phase(step % 2), Pair(pair.right, pair.left + early(step) + shifted(step % 3))
        particle.place += comm.allreduce(sum(rule(step) for rule in rules) + phase.value)
        particle.trail.append(pair.left)
    return particle, pair


if __name__ == "__main__":
    report(tg.run(compute, tasks=2, name="run_closures"))
