"""Times as arguments of the commands."""

from __future__ import annotations

import math
import re

import click

from taskgraph.spelling import read_duration, read_seconds

_SLURM = re.compile(r"(?:(\d+)-)?(\d+)(?::(\d+))?(?::(\d+))?")


class Seconds(click.ParamType):  # type: ignore[type-arg,unused-ignore]
    """A time within bounds, such as ``90``, ``10m`` or ``2:00:00``. Without an upper bound it may be ``forever``."""

    name = "time"

    def __init__(self, least_s: float = 1.0, most_s: float = 1e9) -> None:
        self._least_s, self._most_s = least_s, most_s

    def convert(self, value: object, param: click.Parameter | None, ctx: click.Context | None) -> float:
        """Return the seconds."""
        seconds = math.inf if str(value).strip().lower() in ("forever", "inf") else read_seconds(str(value))
        if seconds is None or not self._least_s <= seconds <= self._most_s:
            bounds = f" of at least {self._least_s:g} s" if self._least_s else ""
            if self._most_s < 1e9:
                bounds += f" and at most {self._most_s:g} s"
            self.fail(f"{value!r} is not a time{bounds}: write seconds, or a time such as 10m", param, ctx)
        return seconds


def read_time_limit(ctx: click.Context, param: click.Parameter, value: str) -> int:
    """Return the seconds of a time with units, or of one as Slurm writes it, where a plain number means minutes."""
    if seconds := read_duration(value):
        return math.ceil(seconds)
    if (match := _SLURM.fullmatch(value.strip())) is None:
        raise click.BadParameter(f"{value!r} is not a time limit: write minutes, 2h, 2:00:00, or 1-12:00:00")
    days, *numbers = match.groups()
    units = (3600, 60, 1) if days or numbers[2] else (60, 1, 0)
    return 86400 * int(days or 0) + sum(unit * int(number or 0) for unit, number in zip(units, numbers, strict=True))
