"""What both kinds of loop do for a state of more than `LARGE_STATE` bytes, whose memory takes time to get."""

from __future__ import annotations

from taskgraph.config import Config
from taskgraph.protocol.snapshot_plan import SLOTS
from taskgraph.state.packed import Packed
from taskgraph.tasks.framework import LARGE_STATE, SnapshotMemory

LONG_STEP_S = 10.0
"""After a longer step a boundary waits for its memory. It is not put off by another step."""


def is_large(state: Packed) -> bool:
    """Return whether a state is large."""
    return state.nbytes > LARGE_STATE


def claim(memory: SnapshotMemory, nbytes: int, config: Config, hosts: int, *, is_certain: bool = True) -> None:
    """Raise `UsageError` unless the host has room for the snapshots of a state."""
    backups = min(config.backups, hosts - 1)
    if nbytes > LARGE_STATE:
        copies = (SLOTS if backups else 2) * (1 + backups) + (config.checkpoint is not None)
        memory.claim(nbytes, copies, is_certain=is_certain)


def is_ready(memory: SnapshotMemory, nbytes: int) -> bool:
    """Return whether a snapshot would find its memory. Raises UsageError if there is none."""
    return nbytes <= LARGE_STATE or memory.is_ready(nbytes)


def frozen_at_end(state: Packed, memory: SnapshotMemory, *, is_saved: bool = False) -> Packed:
    """Return a copy of the last state of a loop. A large one stays in the slot that it was saved to, or takes one."""
    return state.frozen(None if not is_large(state) else memory.saved if is_saved else memory.copy)
