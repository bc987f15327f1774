"""The *note*, a word of metadata that is stored with each snapshot, and the host inventory that is built from it.

Keepers and the supervisor use this module too, so it must not import tasks or NumPy.
"""

from __future__ import annotations

from taskgraph.core.protocol.inventory import SnapshotRange
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.ids import Epoch

END_BITS = 10
"""The lowest bits of a snapshot's note hold the requested exit status plus 1, or 0 if no task requested the end."""

REFERENCES = 1 << END_BITS - 1
"""The highest of these bits, which no status needs. It is set if the snapshot refers to pieces of shared state."""


def note(committed_called: Epoch, exit_status: int) -> int:
    """Return the note of a snapshot: how far ``committed`` had been called, and the exit status requested."""
    return committed_called << END_BITS | (exit_status + 1)


def committed_called_of(noted: int) -> Epoch:
    """Return the epoch up to which ``committed`` had been called."""
    return noted >> END_BITS


def exit_status_of(noted: int) -> int:
    """Return the exit status that the task requested, or `NO_END`."""
    return (noted & REFERENCES - 1) - 1


def has_references(noted: int) -> bool:
    """Return True if the last part of the snapshot refers to pieces (`taskgraph.core.snapshots.pieces`)."""
    return noted >= 0 and bool(noted & REFERENCES)


def read_inventory(slots: SlotDir) -> tuple[SnapshotRange, ...]:
    """Return the complete snapshots of a host, for publication in etcd."""
    return tuple(
        [
            SnapshotRange(range(first, first + count), boundary, generation, exit_status_of(note), calls_done)
            for first, count, boundary, generation, note, calls_done in slots.table.whole_ranges()
        ]
    )
