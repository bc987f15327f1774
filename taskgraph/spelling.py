"""Read values as people type them: ``yes``, ``OFF``, ``10m``, ``1h30m``. Write sizes as they read them."""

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


def read_seconds(text: str) -> float | None:
    """Return the same for a time that may also be a plain number of seconds, or ``HOURS:MM:SS``."""
    text = re.sub(r"^(\d+):(\d\d):(\d\d)$", r"\1h\2m\3s", text.strip())
    return read_duration(f"{text}s" if text[-1:].isdigit() or text.endswith(".") else text)


def size(nbytes: float) -> str:
    """Return ``512 B``, ``3.2 MiB`` or ``120 GiB``."""
    units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"]
    while nbytes >= 1000 and len(units) > 1:
        nbytes, units = nbytes / 1024, units[1:]
    return f"{nbytes:.1f} {units[0]}" if nbytes < 9.95 and units[0] != "B" else f"{nbytes:.0f} {units[0]}"
