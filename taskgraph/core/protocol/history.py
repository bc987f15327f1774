"""Decide which snapshots are valid after a failure: only the snapshots that belong to the job's current history.

A snapshot of boundary ``b``, written in generation ``w``, is valid as long as no generation after ``w`` has resumed
from a boundary below ``b``. Such a generation runs the epochs before ``b`` again, so the older snapshots of ``b``
belong to an abandoned history. A checksum cannot replace this rule: a rank that was cut off may compute with memory
that a restore has overwritten, and then take a snapshot with a correct checksum.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TypeAlias, TypeVar

from taskgraph.core.protocol.inventory import SnapshotId, SnapshotRange
from taskgraph.ids import Epoch, Generation

_Snapshot = TypeVar("_Snapshot", SnapshotId, SnapshotRange)

History: TypeAlias = Mapping[Generation, Epoch]
"""The boundary that each generation so far resumed from. Entries are never removed."""


def in_current_history(boundary: Epoch, written: Generation, history: History) -> bool:
    """Return True if a snapshot of `boundary`, written in generation `written`, belongs to the current history."""
    return all(resumed >= boundary for generation, resumed in history.items() if generation > written)


def still_true(boundary: Epoch, known: Generation, history: History) -> Epoch:
    """Return the newest boundary that is still safe, given that `boundary` was safe in generation `known`.

    The result is lower than `boundary` if a later generation has resumed from an earlier boundary.
    """
    return min([boundary, *(resumed for generation, resumed in history.items() if generation > known)])


def current_of(snapshots: Iterable[_Snapshot], history: History) -> list[_Snapshot]:
    """Return the snapshots that belong to the current history.

    Many snapshots share the same boundary and generation, so each such pair is checked only once.
    """
    snapshots = list(snapshots)
    written = {(snapshot.boundary, snapshot.generation) for snapshot in snapshots}
    current = {key for key in written if in_current_history(*key, history)}
    return [snapshot for snapshot in snapshots if (snapshot.boundary, snapshot.generation) in current]
