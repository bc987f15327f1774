"""Compare the visible results of a check's runs: what the steps print, and the files that they write.

Anything that differs even between two undisturbed runs, such as a measured time, is ignored.
"""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from taskgraph.testing.differences import in_file
from taskgraph.testing.printed import of_program

MOST_FILES, MOST_BYTES = 20_000, 64 << 20

_NUMBER = re.compile(r"0x[0-9a-f]+|[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?|\bnan\b|\binf\b")
_TIME = re.compile(r"\d+:\d\d(:\d\d)?([.,]\d+)?|[\d.]+(e-?\d+)? ?([mµun]?s|sec(ond)?s?|min|\w+/s|s/\w+)\b")
_NO_RESULT = re.compile(r"^(.*Warning: .*(\n  .*)?|.*\d%\|.*)$", re.MULTILINE)
"""Matches progress bars, and Python's warnings with their source lines, which each process prints once."""

Column = tuple[str, int]
"""The shape of a line, which is its text without its numbers, and the index of one of these numbers."""


def lines_of(text: str) -> list[str]:
    """Return the lines that may be results, with times and rates masked."""
    lines = (line.rpartition("\r")[2] for line in _NO_RESULT.sub("", of_program(text)).split("\n"))
    return [_TIME.sub("<time>", line).strip() for line in lines if line.strip()]


def _shape(line: str) -> str:
    return " ".join(_NUMBER.sub("#", line).split())


def _by_shape(lines: Iterable[str]) -> dict[str, list[str]]:
    found: dict[str, list[str]] = {}
    for line in lines:
        found.setdefault(_shape(line), []).append(line)
    return found


def apart(one: Sequence[str], other: Sequence[str]) -> dict[Column, tuple[str, str]]:
    """Return the columns in which two lists of lines differ, each with the first pair of lines that shows it.

    The index -1 means that the lists have different numbers of lines with that shape.
    """
    found: dict[Column, tuple[str, str]] = {}
    ours, theirs = _by_shape(one), _by_shape(other)
    for shape in ours:
        for first, second in itertools.zip_longest(ours[shape], theirs.get(shape, ()), fillvalue=""):
            numbers = zip(_NUMBER.findall(first), _NUMBER.findall(second), strict=False)
            for column in [at for at, (a, b) in enumerate(numbers) if a != b] if first and second else [-1]:
                found.setdefault((shape, column), (first, second))
    return found


def in_lines(
    first: Sequence[str], resumed: Sequence[str], others: Iterable[tuple[Sequence[str], Sequence[str]]]
) -> str:
    """Describe the first line that a resume changes, or return an empty string.

    Parameters
    ----------
    others
        Pairs of runs that ought to agree. What differs between them does not count.
    """
    noise = {column for one, other in others for column in apart(one, other)}
    for column, (then, now) in apart(first, resumed).items():
        if column not in noise and (column[0], -1) not in noise:
            return f"{now[:120]!r}, not {then[:120]!r}"
    return ""


def written_since(directory: Path, time_ns: int) -> dict[str, bytes]:
    """Return the contents of the files below a directory that changed at or after `time_ns`, by relative path."""
    found = {}
    for path in itertools.islice(_files_in(directory), MOST_FILES):
        status = path.stat()
        if status.st_mtime_ns >= time_ns and status.st_size <= MOST_BYTES and os.access(path, os.R_OK):
            found[str(path.relative_to(directory))] = path.read_bytes()
    return found


def _files_in(directory: Path) -> Iterator[Path]:
    for place, folders, names in os.walk(directory):
        folders[:] = [one for one in folders if one[0] != "." and one not in ("__pycache__", "site-packages")]
        yield from filter(Path.is_file, (Path(place, name) for name in names if name[0] != "."))


def in_files(runs: Sequence[Mapping[str, bytes]]) -> Iterator[tuple[str, str]]:
    """Yield each file that a resume changes, and how.

    Parameters
    ----------
    runs
        The files of the first run and of a resume, optionally followed by another resume and another undisturbed run.
    """
    first, resumed, *more = runs
    pairs = list(zip((resumed, first), more, strict=False))
    for name in sorted(first.keys() & resumed.keys()):
        if first[name] == resumed[name] or any(name not in other for _, other in pairs):
            continue
        if b"\0" not in first[name]:
            others = [(_lines(one[name]), _lines(other[name])) for one, other in pairs]
            how = in_lines(_lines(first[name]), _lines(resumed[name]), others)
        elif any(in_file(name, one[name], other[name]).wrong for one, other in pairs):
            continue
        else:
            how = next(iter(in_file(name, first[name], resumed[name]).wrong), "")
        if how:
            yield name, how


def _lines(content: bytes) -> list[str]:
    return lines_of(content.decode(errors="replace"))
