"""Write times, sizes and lists of ranks as people read them."""

from __future__ import annotations

from collections.abc import Iterable

from taskgraph.core.record.model import TaskRanges

MOST = 6
"""The most items that a list names."""


def duration(seconds: float) -> str:
    """Return ``36 ms``, ``7.7 s``, ``42 s``, ``3 min 20 s``, ``2 h 05 min`` or ``3 d 4 h``."""
    if 0 < seconds < 0.9995:
        return f"{1000 * seconds:.0f} ms" if seconds >= 0.00995 else f"{1000 * seconds:.2g} ms"
    if 0 < seconds < 9.95:
        return f"{seconds:.1f} s"
    minutes, rest = divmod(max(round(seconds), 0), 60)
    hours, minutes = divmod(minutes, 60)
    days, hours = divmod(hours, 24)
    if days:
        return f"{days} d {hours} h"
    if hours:
        return f"{hours} h {minutes:02} min"
    return f"{minutes} min {rest:02} s" if minutes else f"{rest} s"


def percent(share: float) -> str:
    """Return ``23 %`` for 0.23."""
    return f"{100 * share:.0f} %"


def speed(per_s: float, unit: str) -> str:
    """Return ``12.5 steps/s``, or ``4.0 s per step``."""
    if per_s >= 1:
        return f"{per_s:,.0f} {unit}s/s" if per_s >= 100 else f"{per_s:.1f} {unit}s/s"
    return f"{duration(1 / per_s)} per {unit}" if per_s > 0 else f"0 {unit}s/s"


def counted(number: int, noun: str) -> str:
    """Return ``1 rank`` or ``4,096 ranks``."""
    return f"{number:,} {noun}{'s' if number != 1 else ''}"


def several(noun: str, things: Iterable[object]) -> str:
    """Return ``rank 3``, ``ranks 3 and 5``, ``ranks 3, 5, 6``, or the first six and how many more there are."""
    words = [str(one) for one in things]
    if len(words) == 1:
        return f"{noun} {words[0]}"
    if len(words) == 2:
        return f"{noun}s {words[0]} and {words[1]}"
    return f"{noun}s {', '.join(words[:MOST])}" + (f" and {len(words) - MOST} more" if len(words) > MOST else "")


def ranges(some: TaskRanges) -> str:
    """Return ``0-3, 8``, or the first three ranges and an ellipsis."""
    words = [str(start) if stop == start + 1 else f"{start}-{stop - 1}" for start, stop in some]
    return ", ".join(words[:3]) + (", ..." if len(words) > 3 else "")


def printable(text: str) -> str:
    """Return a text without what a terminal would obey: control characters are written as in Python."""
    return "".join(one if one.isprintable() else ascii(one)[1:-1] for one in text)
