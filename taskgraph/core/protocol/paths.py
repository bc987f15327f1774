"""Compare two runs by the paths of their values, such as ``model.layers[0].weight``, and name what differs."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Mapping
from fnmatch import fnmatchcase
from typing import TypeVar

T = TypeVar("T")

MOST_NAMED = 5
"""The number of paths that a message lists."""
_MOST_PARENTS = 100
"""Bounds the time of `outermost` when thousands of values differ."""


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
    """Return whether a path names a value or a part of it."""
    return f"{path}.".startswith((f"{parent}.", f"{parent}[", f"{parent}(", f"{parent} "))


def matches(path: str, patterns: Iterable[str]) -> bool:
    """Return whether a path lies within one of some paths, or matches one as a shell pattern, as for ``--ignore``."""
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
