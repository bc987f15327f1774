"""How a task began, as its checkpoints store it: a digest of each attribute after `init`, and of its linkages."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from taskgraph.core.protocol.paths import differing

LINKAGES = "its linkages"
"""The key of the linkages."""
VERSION_KEY = "the version of its digests"
"""Checkpoints without this key have version 1, or 0 if they lack the linkages too."""
POSITION = "its position"
"""The key of how many jobs of its name the program had started. That does not count as a difference."""
ENTROPY = "its entropy"
"""The key of the entropy from which an unseeded job has seeded the global generators. It is no difference either."""
FILE = "the file "
"""Precedes the name of a file that `init` has read. Its version may explain a difference, but is none by itself."""
STEADY, ANY_LENGTH, NOISELESS, OUTER = "steady ", "any length ", "noiseless ", "outer "
"""The prefixes for further digests of an attribute. The first leaves out the values that differ in each run, such as
clocks. The second also leaves out the job's number of epochs, the third the padding and addresses of libraries, and
the fourth all internals of libraries' objects."""


class TaskDifferences(NamedTuple):
    """The names of what differs between two tasks, and of the attributes that differ only in the number of epochs."""

    names: tuple[str, ...] = ()
    lengths: tuple[str, ...] = ()


class TaskBeginning(dict[str, int]):
    """The digests of a task.

    Attributes
    ----------
    in_version
        Until the task changes, this returns the digests that older checkpoints have.
    before_restore
        Takes the saved digests, and the names of what differs. Returns a function that says, after the restore, which
        values the task has.
    """

    def __init__(
        self,
        digests: Mapping[str, int],
        in_version: Callable[[int], Mapping[str, int]],
        before_restore: Callable[[Mapping[str, int], Collection[str]], Callable[[], str]],
    ) -> None:
        super().__init__(digests)
        self.in_version, self.before_restore = in_version, before_restore


def identity(began: Mapping[str, int]) -> dict[str, int]:
    """Return the digests that decide whether two tasks began alike."""
    keys = (
        key
        for key in began
        if not key.startswith((FILE, STEADY, ANY_LENGTH, NOISELESS, OUTER)) and key not in (POSITION, ENTROPY)
    )
    return {key: began.get(STEADY + key, began[key]) for key in keys}


def are_within_libraries(names: Collection[str], own: Mapping[str, int], saved: Mapping[str, int]) -> bool:
    """Return whether some `differences` are attributes that differ only in the internals of libraries' objects."""
    keys = [OUTER + name.removeprefix("self.") for name in names]
    return all(key in own and own[key] == saved.get(key) for key in keys)


def differences(own: Mapping[str, int], saved: Mapping[str, int], *, counts_noise: bool = False) -> TaskDifferences:
    """Compare a new task with the beginning that a checkpoint has saved.

    What looks like noise may be data, such as a DNA sequence in an array of characters. So a caller passes
    `counts_noise` if nothing else says that the two tasks belong to the same job.
    """
    version = saved.get(VERSION_KEY, 1 if LINKAGES in saved else 0)
    if isinstance(own, TaskBeginning) and version < own[VERSION_KEY]:
        own = own.in_version(version)
    names, lengths = list[str](), list[str]()
    for key in differing(identity(saved), identity(own)):
        is_noise = NOISELESS + key in own and own[NOISELESS + key] == saved.get(NOISELESS + key)
        if own.get(key) != saved.get(key) and (counts_noise or not is_noise):
            is_length = ANY_LENGTH + key in own and own[ANY_LENGTH + key] == saved.get(ANY_LENGTH + key)
            (lengths if is_length else names).append(key if key == LINKAGES else f"self.{key}")
    files = [key for key in differing(saved, own, only_common=True) if key.startswith(FILE)]
    return TaskDifferences((*names, *files) if names else (), tuple(lengths))
