"""How a task began, as its checkpoints store it: a digest of each attribute after `init`, and of its linkages."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from taskgraph.core.protocol.paths import differing

LINKAGES = "its linkages"
"""The key of the linkages."""
VERSION_KEY = "the version of its digests"
"""Checkpoints without this key have version 1, or 0 if they lack the linkages too."""
POSITION = "its position"
"""The key of how many jobs of its name the program had started. That does not count as a difference."""
FILE = "the file "
"""Precedes the name of a file that `init` has read. Its version may explain a difference, but is none by itself."""


class TaskBeginning(dict[str, int]):
    """The digests of a task. Until the task changes, `in_version` returns those that older checkpoints have."""

    def __init__(self, digests: Mapping[str, int], in_version: Callable[[int], Mapping[str, int]]) -> None:
        super().__init__(digests)
        self.in_version = in_version


def without_files(began: Mapping[str, int]) -> dict[str, int]:
    """Return the digests that decide whether two tasks began alike."""
    return {key: digest for key, digest in began.items() if not key.startswith(FILE) and key != POSITION}


def differences(own: Mapping[str, int], saved: Mapping[str, int]) -> list[str]:
    """Return the names of what differs between a new task and the beginning that a checkpoint has saved."""
    version = saved.get(VERSION_KEY, 1 if LINKAGES in saved else 0)
    if isinstance(own, TaskBeginning) and version < own[VERSION_KEY]:
        own = own.in_version(version)
    names = [key if key == LINKAGES else f"self.{key}" for key in differing(without_files(saved), without_files(own))]
    files = [key for key in differing(saved, own, only_common=True) if key.startswith(FILE)]
    return names + files if names else []
