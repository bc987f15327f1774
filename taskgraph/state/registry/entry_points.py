"""Find the entry points of a group, without the cost of `importlib.metadata` in the usual case that there are none.

That module imports `email` and parses a file of each installed package, which would slow the startup of every rank. So
a plain text search for the group's name comes first.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from importlib.machinery import PathFinder

from taskgraph.core.system.origin import distributions_in


def entry_points_of(group: str) -> list[tuple[str, str]]:
    """Return the name and the value of each entry point of a group."""
    if not _may_have(group):
        return []
    from importlib import metadata  # slow to import

    return [(point.name, point.value) for point in metadata.entry_points(group=group)]


def _may_have(group: str) -> bool:
    """Return False if all packages are installed in plain directories, and no ``entry_points.txt`` names `group`."""
    if any(hasattr(finder, "find_distributions") for finder in sys.meta_path if finder is not PathFinder):
        return True
    return any(_place_may_have(os.fspath(place) or ".", group.encode()) for place in sys.path)


def _place_may_have(place: str, group: bytes) -> bool:
    try:
        names = distributions_in(place, (".dist-info", "egg-info"))
    except OSError:
        return os.path.isfile(place)  # a zip file
    for name in names:
        with suppress(OSError), open(os.path.join(place, name, "entry_points.txt"), "rb") as file:
            if group in file.read():
                return True
    return False
