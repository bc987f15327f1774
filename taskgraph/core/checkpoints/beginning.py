"""How a task began, as its checkpoints store it: a digest of each attribute after `init`, and of its linkages."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping

from taskgraph.core.protocol.paths import differing
from taskgraph.data_classes import NamedTuple

LINKAGES = "its linkages"
"""The key of the linkages."""
VERSION_KEY = "the version of its digests"
"""Checkpoints without this key have version 1, or 0 if they lack the linkages too."""
POSITION = "its position"
"""The key of how many trainers the program had started. Only earlier releases have stored it."""
ENTROPY = "its entropy"
"""The key of the entropy from which an unseeded job has seeded the global generators. It is no difference either."""
STEADY, NOISELESS, OUTER = "steady ", "noiseless ", "outer "
"""The prefixes for further digests of an attribute. The first leaves out the values that differ in each run, such as
clocks. The second also leaves out the padding and addresses of libraries, and the third all internals of libraries'
objects, as well as numbers that may be a rank or a time."""
_NO_ATTRIBUTES = STEADY, NOISELESS, OUTER, "any length ", "the file "  # earlier releases have stored the last two


class TaskDifferences(NamedTuple):
    """The names of what differs between two tasks.

    Attributes
    ----------
    certain
        What another computation would explain, and nothing else.
    drawn
        What may differ between two processes by itself, as values do that the driver has drawn without a seed.
    noisy
        What differs even between two builds in one process.
    """

    certain: tuple[str, ...] = ()
    drawn: tuple[str, ...] = ()
    noisy: tuple[str, ...] = ()


class TaskBeginning(dict[str, int]):
    """The digests of a task.

    Attributes
    ----------
    in_version
        Until the task changes, this returns the digests that older checkpoints have.
    plain
        The names of the attributes that are numbers or texts.
    """

    def __init__(
        self, digests: Mapping[str, int], in_version: Callable[[int], Mapping[str, int]], plain: Collection[str]
    ) -> None:
        super().__init__(digests)
        self.in_version, self.plain = in_version, plain


def identity(began: Mapping[str, int]) -> dict[str, int]:
    """Return the digests that decide whether two tasks began alike."""
    keys = (key for key in began if not key.startswith(_NO_ATTRIBUTES) and key not in (POSITION, ENTROPY))
    return {key: began.get(STEADY + key, began[key]) for key in keys}


def differences(own: Mapping[str, int], saved: Mapping[str, int], *, counts_noise: bool = False) -> list[str]:
    """Return the keys in which a new task differs from the beginning that a checkpoint has saved.

    What looks like noise may be data, such as a DNA sequence in an array of characters. So a caller passes
    `counts_noise` if nothing else says that the two tasks belong to the same job.
    """
    version = saved.get(VERSION_KEY, 1 if LINKAGES in saved else 0)
    if isinstance(own, TaskBeginning) and version < own[VERSION_KEY]:
        own = own.in_version(version)
    keys = (key for key in differing(identity(saved), identity(own)) if own.get(key) != saved.get(key))
    return [key for key in keys if counts_noise or not agrees_in(NOISELESS + key, own, saved)]


def agrees_in(key: str, own: Mapping[str, int], saved: Mapping[str, int]) -> bool:
    """Return whether two beginnings both have a digest, and the same one."""
    return key in own and own[key] == saved.get(key)
