"""Read what a host holds after its ranks are gone: its snapshots, and the order by which they can be rescued.

Keepers and the supervisor read this too, so it imports nothing that needs NumPy.
"""

from __future__ import annotations

from contextlib import closing, suppress
from dataclasses import dataclass

from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.attempts import first_generation
from taskgraph.core.protocol.inventory import NO_COMMIT, CommitPoint
from taskgraph.core.protocol.resume_after_relaunch import InheritedSnapshots
from taskgraph.core.snapshots.commit_record import CommitRecords
from taskgraph.core.snapshots.notes import read_inventory
from taskgraph.core.snapshots.pieces import free_unrestorable
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.core.system.files import write_atomically
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.rank_status import RankStatusTable
from taskgraph.ids import Epoch, Host

PREPARE_RESCUE_S = 3.0
"""When keepers and sweepers import the code of the rescue, in seconds. Until then they would slow the start of the job,
which has hardly any work to lose."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RescueOrder:
    """What a process without the program needs to write the snapshots of a host into a checkpoint.

    Attributes
    ----------
    url
        The place of the checkpoints, for a process with any working directory.
    manifest
        The encoded manifest of a checkpoint without files. Its boundary is the one from which the run has started.
    attempt
        The number of the attempt.
    host, hosts
        This host, and the number of hosts in the attempt.
    lookahead
        That of the first generation. No later one has more.
    saves_end
        Whether the next run can call ``exit`` from the boundary at which the job ends.
    """

    url: str
    manifest: str
    attempt: int
    host: Host
    hosts: int
    lookahead: int
    saves_end: bool = False

    def leave_in(self, directory: HostDir) -> None:
        """Put the order beside the snapshots, so that a relaunch inherits both."""
        write_atomically(directory.slots / "rescue.json", typed_json.dumps(self).decode())

    @classmethod
    def found_in(cls, directory: HostDir) -> RescueOrder | None:
        """Return the order in a directory. None: the job has no checkpoints, or has not begun."""
        with suppress(FileNotFoundError):
            return typed_json.loads(cls, (directory.slots / "rescue.json").read_bytes())
        return None


def recorded_commit(directory: HostDir) -> CommitPoint:
    """Return the newest commit that the ranks of a directory have received."""
    with suppress(OSError, ValueError), closing(CommitRecords.open(directory.commits)) as commits:
        return commits.read()[0]
    return NO_COMMIT


def newest_epoch(directory: HostDir) -> Epoch:
    """Return the newest epoch that a rank of a directory has entered, or -1."""
    with suppress(OSError, ValueError), closing(RankStatusTable.open(directory.rank_status)) as status:
        return status.newest_epoch()
    return -1


def read_snapshots(directory: HostDir, attempt: int, commit_point: CommitPoint, entered: Epoch) -> InheritedSnapshots:
    """Return the snapshots in a directory. No attempt before the given one can add or free any afterwards."""
    if not directory.slots.exists():
        return InheritedSnapshots((), commit_point)
    slots = SlotDir.open(directory.slots)
    slots.raise_floor(first_generation(attempt))
    free_unrestorable(slots)
    newest = max(slots.inventory(), key=lambda slot: slot.generation, default=None)
    history = () if newest is None else slots.history(newest.generation)
    generation = -1 if newest is None else newest.generation
    return InheritedSnapshots(read_inventory(slots), commit_point, generation, history, entered)
