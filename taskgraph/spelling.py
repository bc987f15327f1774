"""Read values as people type them: ``yes``, ``OFF``, ``10m``, ``1h30m``."""

from __future__ import annotations

import re

_SWITCHES = dict.fromkeys(("1", "y", "yes", "true", "on"), True) | dict.fromkeys(
    ("0", "n", "no", "false", "off"), False
)
_UNITS = {
    word: length
    for length, words in {
        0.001: "ms",
        1.0: "s sec secs second seconds",
        60.0: "m min mins minute minutes",
        3600.0: "h hr hrs hour hours",
        86400.0: "d day days",
    }.items()
    for word in words.split()
}
_TERM = re.compile(r"\s*([0-9]+(?:\.[0-9]*)?|\.[0-9]+)\s*([a-z]+)\s*")


def read_switch(text: str) -> bool | None:
    """Return True for a word such as ``yes`` or ``ON``, False for its opposite, and None for any other text."""
    return _SWITCHES.get(text.strip().lower())


def read_duration(text: str) -> float | None:
    """Return the seconds of a time with units, such as ``90s`` or ``1h 30min``; None for any other text."""
    terms = _TERM.findall(text.lower())
    if not terms or _TERM.sub("", text.lower()) or any(unit not in _UNITS for _, unit in terms):
        return None
    return sum(float(number) * _UNITS[unit] for number, unit in terms)
