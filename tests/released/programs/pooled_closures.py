"""A pool whose calls take classes of each kind, and whose results are closures."""

import dataclasses
import enum
import json
import os
import signal
import typing
from pathlib import Path

from sample import report

import taskgraph as tg


class Sign(enum.Enum):
    """The sign of a factor.

    Python 3.13 removes the indentation of this line.
    """

    PLUS = 1
    MINUS = -1


@dataclasses.dataclass(frozen=True)
class Options:
    sign: Sign
    place: Path = Path("out")
    sizes: list[int] = dataclasses.field(default_factory=list)


class Pair(typing.NamedTuple):
    step: int
    factor: int = 3


def work(options: Options, pair):
    os.write(1, f"step {pair.step}\n".encode())
    offset = len(json.dumps([size * size for size in options.sizes]))
    return lambda x: options.sign.value * pair.factor * x + pair.step + offset


def main(pool):
    results = []
    for step in range(10):
        if os.environ.get("STOP_AT") == str(step):
            os.kill(os.getpid(), signal.SIGUSR1)
        results.append(pool.submit(work, Options(Sign.MINUS, sizes=[step]), Pair(step)).result()(2))
    return results


report(tg.pool(main, name="pooled"))
