"""A loop whose state has what each Python builds in its own way: modules, wrappers, data classes and iterators."""

import dataclasses
import functools
import itertools
import os
import time

import numpy as np
from sample import reached, report

import taskgraph as tg


def serial():
    last = 0

    def advance():
        nonlocal last
        last += 1
        return last

    return advance


@dataclasses.dataclass
class Record:
    number: int = dataclasses.field(default_factory=serial())
    items: list[int] = dataclasses.field(default_factory=list)


@functools.singledispatch
def doubled(value):
    return 2 * value


def main():
    import math

    tools, records = {"largest": functools.partial(np.max), "mean": np.mean, "module": math}, [Record()]
    sources = [itertools.count(3), itertools.cycle([1, 2, 5]), itertools.chain([7], range(99))]
    sources.append(itertools.islice(range(999), 1, 900, 3))
    pairs = itertools.product(range(9), range(7))
    for step in tg.steps(30):
        reached(0, step)
        time.sleep(0.05 if "STOP_AT" in os.environ else 0)  # so that the stop comes before the last step
        if step == 1:
            tools["least"] = np.min
        records.append(Record())
        records[-1].items += [*map(next, sources), *next(pairs), doubled(math.isqrt(step)), int(tools["largest"]([step, 3]))]
    return records


report(main())
