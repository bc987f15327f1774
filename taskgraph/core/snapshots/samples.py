"""Samples of a task's state, which ``taskgraph check`` and ``chaos`` compare between runs."""

from __future__ import annotations

from itertools import islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.tasks.canonical import Leaf, digest_of, leaves
from taskgraph.core.tasks.framework import Saved, SavedObjects
from taskgraph.core.tasks.objects import Incomparable, apart, leaves_of
from taskgraph.data_classes import NamedTuple

RESULT = "exit()"
"""The path of what ``exit`` of a task returns."""
_MOST_PARTS = 1000


class Sample(NamedTuple):
    """A value at one step.

    Attributes
    ----------
    digest
        A digest that is the same for equal values. None if the value came from a clock, or cannot be read.
    text
        The value itself, if it is short.
    is_opaque
        Whether the digest may differ for equal objects, like that of a pickle or of a library's internals.
    excerpt
        Some of its numbers, by which `taskgraph.state.repeats` judges a difference.
    """

    digest: object
    text: str = ""
    is_opaque: bool = False
    excerpt: str = ""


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
    return {name: _content(name, value) for name, value in replica.state.items()}


def _content(name: str, value: NDArray[Any] | Saved | SavedObjects) -> ProvenContent:
    if isinstance(value, np.ndarray):
        return ProvenContent(list(leaves(value, name)), "")
    if isinstance(value, SavedObjects):
        return ProvenContent([(path, f"checksum {digest:016x}") for path, digest in value.digests().items()], "")
    data = bytes(value.save())
    try:
        return ProvenContent(leaves_of(data, name), "")
    except Incomparable as error:
        return ProvenContent([(name, data)], str(error))


def samples_of(replica: Replica) -> dict[str, Sample]:
    """Return a sample of each part of a task's protected state, by path."""
    samples: dict[str, Sample] = {}
    for name, value in replica.state.items():
        if isinstance(value, SavedObjects):
            samples |= {path: Sample(*one) for path, one in value.samples().items()}
            continue
        content = _content(name, value)
        samples |= {path: _sample(path, leaf, is_opaque=bool(content.why)) for path, leaf in content.leaves}
    return samples


def samples_of_result(result: object) -> dict[str, Sample]:
    """Return a sample of each part of what ``exit`` has returned. A value with many parts is a single sample."""
    if result is None:
        return {}
    try:
        parts = list(islice(leaves(result, RESULT, apart), _MOST_PARTS))
        if len(parts) == _MOST_PARTS:
            return {RESULT: Sample(digest_of(leaves(result, RESULT, apart)))}
    except (Incomparable, RecursionError):
        return {RESULT: Sample(None)}
    return {path: _sample(path, leaf) for path, leaf in parts}


def _sample(path: str, leaf: Leaf, *, is_opaque: bool = False) -> Sample:
    text = repr(leaf)[:40] if isinstance(leaf, int | float | np.number) else ""
    return Sample(digest_of([(path, leaf)]), text, is_opaque)
