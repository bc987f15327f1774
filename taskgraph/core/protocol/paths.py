"""Find and name the values that differ between two runs.

A *path* is the expression that leads to a value in the program's state, such as ``model.layers[0].weight``.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Mapping
from fnmatch import fnmatchcase
from typing import TypeVar

T = TypeVar("T")

MOST_NAMED = 5
"""The maximum number of paths that a message lists."""
_MOST_PARENTS = 100
"""`outermost` compares each path with at most this many others, which keeps it fast when thousands of values differ."""


def differing(
    first: Mapping[str, T],
    second: Mapping[str, T],
    is_same: Callable[[T, T], bool] = operator.eq,
    *,
    only_common: bool = False,
) -> list[str]:
    """Return the paths whose values differ. A path that one side lacks differs too, unless `only_common` is set."""
    return [
        path
        for path in {**first, **second}
        if (not is_same(first[path], second[path]) if path in first and path in second else not only_common)
    ]


def is_within(path: str, parent: str) -> bool:
    """Return whether `path` names the same value as `parent`, or a part of that value."""
    return f"{path}.".startswith((f"{parent}.", f"{parent}[", f"{parent}(", f"{parent} "))


def matches(path: str, patterns: Iterable[str]) -> bool:
    """Return whether `path` lies within one of `patterns` or matches one as a shell pattern, as for ``--ignore``."""
    names = {path, path.removeprefix("global ")}
    return any(is_within(name, pattern) or fnmatchcase(name, pattern) for pattern in patterns for name in names)


def outermost(paths: Iterable[str]) -> list[str]:
    """Return the paths that do not lie within an earlier one."""
    found: list[str] = []
    for path in paths:
        if not any(is_within(path, parent) for parent in found[:_MOST_PARENTS]):
            found.append(path)
    return found


def listed(paths: Iterable[str], separator: str = ", ", most: int = MOST_NAMED) -> str:
    """Return the first few paths for a message, and the number of the others."""
    names = list(paths)
    shown = separator.join(names[:most])
    return f"{shown} and {len(names) - most} more" if len(names) > most else shown
