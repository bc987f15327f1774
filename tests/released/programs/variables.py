"""Variables of a loop: arrays, views, objects, functions, generators, iterators and files, made before it and in it."""

import array
import collections
import concurrent.futures
import csv
import dataclasses
import enum
import functools
import io
import itertools
import os
import random
import weakref
import zlib

import numpy as np
from sample import HERE, bits, reached, report

import taskgraph as tg


class Phase(enum.Enum):
    EVEN = 0
    ODD = 1


@dataclasses.dataclass
class Particle:
    place: float
    trail: list = dataclasses.field(default_factory=list)


class Slotted:
    __slots__ = ("count",)


class Forgetful:
    def __init__(self, cache):
        self.cache = cache

    def __getstate__(self):
        return {}


class Tagged(np.ndarray):
    pass


class Refused(Exception):
    def __init__(self, step, why):
        super().__init__(f"{why} in {step}")


def batches(size):
    at = 0
    while True:
        at += size
        yield at


def counter(count):
    def advance(by):
        nonlocal count
        count += by
        return count

    return advance


def make(field):
    """Return objects that exist only since a step, so that a restart has to unpickle them."""
    own = np.arange(12.0).reshape(3, 4)
    tagged = np.arange(3).view(Tagged)
    tagged.unit = 5
    memory = bytearray(16)
    particle, future, ended = Particle(0.5), concurrent.futures.Future(), batches(1)
    future.set_result(11)
    ended.close()
    with open(f"{HERE}/scratch.txt", "w") as closed:
        closed.write("x")
    table = {"a": 1, "b": 2}
    return {
        "own": own,
        "column": own[:, 1],
        "fortran": np.asfortranarray(own),
        "inner": field[1:-1, ::2],
        "large": np.zeros(20_000),
        "tagged": tagged,
        "masked": np.ma.masked_array([1, 2, 3], mask=[0, 1, 0]),
        "memory": memory,
        "window": memoryview(memory)[4:8],
        "words": np.frombuffer(memory, np.uint32),
        "particle": particle,
        "weak": weakref.ref(particle),
        "dead": weakref.ref(Particle(0.0)),
        "forgetful": Forgetful([1]),
        "advance": counter(3),
        "double": lambda value, by=2: value * by,
        "batches": batches(5),
        "squares": (number * number for number in range(100)),
        "ended": ended,
        "cycle": itertools.cycle([1, 2, 3]),
        "table": table,
        "keys": table.keys(),
        "error": Refused(1, "too large"),
        "future": future,
        "missing": dataclasses.MISSING,
        "closed": closed,
        "lines": open(f"{HERE}/numbers.csv"),
        "rows": csv.reader(open(f"{HERE}/numbers.csv", newline="")),
        "numbers": {3, 1 << 40, 17},
        "nan": [float("nan")],
    }


def use(made, step):
    made["own"] += step
    made["inner"] += 0.25
    made["large"][step] = step
    made["window"][0] += 1
    made["weak"]().trail.append(step)
    made["forgetful"].cache.append(step)
    made["table"][f"k{step}"] = step
    made["numbers"].add(step * 8)
    return [
        bits(made["column"]),
        made["fortran"].strides,
        zlib.crc32(made["large"]),
        made["tagged"].unit,
        int(made["masked"].sum()),
        made["words"].tolist(),
        list(made["particle"].trail),
        made["dead"]() is None,
        sum(made["forgetful"].cache),
        made["double"](made["advance"](step)),
        next(made["batches"]) + next(made["squares"]) + next(made["cycle"]) + next(made["ended"], 0),
        list(made["keys"]),
        str(made["error"]),
        made["future"].result(),
        made["missing"] is dataclasses.MISSING,
        made["closed"].closed,
        next(made["lines"]),
        next(made["rows"]),
        list(made["numbers"]),
    ]


def compute(comm):
    field = np.zeros((4, 6))
    edge = field[0, ::-1]
    large = np.zeros(20_000)
    constant = np.ones(140_000)
    particle, slotted, phase = Particle(1.0), Slotted(), Phase.EVEN
    slotted.count = 0
    recent, tally = collections.deque(maxlen=3), collections.Counter()
    shorts, text = array.array("h"), io.StringIO()
    stream, count, pairs = batches(3), itertools.count(10), zip(range(99), itertools.cycle("abc"))
    advance = counter(0)
    generator, shuffler = np.random.default_rng(comm.rank), random.Random(5)
    rows = csv.reader(open(f"{HERE}/numbers.csv", newline=""))
    offset = [comm.rank + 1]

    @functools.cache
    def shifted(number):
        return [number + offset[0]]

    made, history = None, []
    for step in comm.steps(12):
        reached(comm.rank, step)
        if step == 1:
            made = make(field)
        field += comm.allreduce(step + comm.rank) / 8
        large[step] += constant[step]
        particle.place *= 1.5
        slotted.count += step
        phase = Phase(step % 2) if phase is Phase.EVEN else Phase.EVEN
        recent.append(next(stream) + next(count) + advance(step))
        tally[next(pairs)[1]] += step
        shorts.append(int(generator.integers(99)) + shuffler.randrange(99) + shifted(step % 3)[0])
        text.write(next(rows)[1])
        history.append(zlib.crc32(repr(made and use(made, step)).encode()))
    mine = [bits(field), bits(edge), zlib.crc32(large), particle, slotted.count, phase, recent, tally, shorts]
    return comm.gather([*mine, text.getvalue(), history])


if __name__ == "__main__":
    with open(f"{HERE}/numbers.csv", "a+") as file:
        if not file.tell():
            file.writelines(f"{row},{row * row}\n" for row in range(20))
    os.utime(f"{HERE}/numbers.csv", (0, 0))  # an archive rounds times, and the file must seem unchanged
    report(tg.run(compute, tasks=2, name="variables"))
