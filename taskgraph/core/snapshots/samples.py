"""What a run records of the state of a task, so that ``taskgraph check`` and ``chaos`` can compare it with another."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.tasks.canonical import Leaf, digest_of, leaves
from taskgraph.core.tasks.framework import SavedObjects
from taskgraph.core.tasks.objects import Incomparable, leaves_of


class Sample(NamedTuple):
    """A value at one step.

    Attributes
    ----------
    digest
        Equal values have the same one. None: the value was read from a clock, and may differ.
    text
        The value itself, if it is short.
    is_opaque
        Whether the digest is that of a pickle, which may differ for equal objects.
    """

    digest: object
    text: str = ""
    is_opaque: bool = False


class ProvenContent(NamedTuple):
    """The protected value of a task under one name.

    Attributes
    ----------
    leaves
        The parts of the value; if these cannot be compared, the bytes that ``save`` returned.
    why
        Why the parts cannot be compared; empty if they can.
    """

    leaves: list[tuple[str, Leaf]]
    why: str


def contents(replica: Replica) -> dict[str, ProvenContent]:
    """Return the protected state of a task, by name. Calls user code: ``save``, and the unpickling of its objects."""
    found = {}
    for name, value in replica.state.items():
        if isinstance(value, np.ndarray):
            found[name] = ProvenContent(list(leaves(value, name)), "")
            continue
        if isinstance(value, SavedObjects):
            digests = value.digests().items()
            found[name] = ProvenContent([(path, f"checksum {digest:016x}") for path, digest in digests], "")
            continue
        data = bytes(value.save())
        try:
            found[name] = ProvenContent(leaves_of(data, name), "")
        except Incomparable as error:
            found[name] = ProvenContent([(name, data)], str(error))
    return found


def samples_of(replica: Replica) -> dict[str, Sample]:
    """Return a sample of each part of that state, by path."""
    samples = {}
    for content in contents(replica).values():
        for path, leaf in content.leaves:
            text = repr(leaf)[:40] if isinstance(leaf, int | float | np.number) else ""
            samples[path] = Sample(digest_of([(path, leaf)]), text, is_opaque=bool(content.why))
    return samples
