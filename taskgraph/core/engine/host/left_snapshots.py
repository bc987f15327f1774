"""Read what remains on a host after its ranks are gone: the snapshots, and the instructions for rescuing them.

Keepers and the supervisor use this module too, so it must not import NumPy.
"""

from __future__ import annotations

from contextlib import closing, suppress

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
from taskgraph.data_classes import dataclass
from taskgraph.ids import Epoch, Host

PREPARE_RESCUE_S = 3.0
"""The delay before keepers and sweepers import the rescue code, in seconds. Importing it earlier would slow down the
start of the job, which has hardly any work to lose yet."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RescueOrder:
    """The instructions for turning a host's snapshots into a checkpoint, without access to the user's program.

    Attributes
    ----------
    url
        The location of the checkpoints, in a form that does not depend on the working directory.
    manifest
        An encoded checkpoint manifest that lists no files. Its boundary is the one at which the run started.
    attempt
        The number of the attempt.
    host, hosts
        This host, and the number of hosts in the attempt.
    lookahead
        The lookahead of the first generation. No later generation has a larger one.
    saves_end
        Whether the final boundary is worth saving, because the next run can call ``exit`` from it.
    """

    url: str
    manifest: str
    attempt: int
    host: Host
    hosts: int
    lookahead: int
    saves_end: bool = False

    def leave_in(self, directory: HostDir) -> None:
        """Store these instructions beside the snapshots, so that a relaunch inherits both."""
        write_atomically(directory.slots / "rescue.json", typed_json.dumps(self).decode())

    @classmethod
    def found_in(cls, directory: HostDir) -> RescueOrder | None:
        """Read the instructions of a host. Return None if the job has no checkpoints, or has not begun."""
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
    """Return the snapshots in a directory, after fencing it so that attempts before `attempt` cannot change them."""
    if not directory.slots.exists():
        return InheritedSnapshots((), commit_point)
    slots = SlotDir.open(directory.slots)
    slots.raise_floor(first_generation(attempt))
    free_unrestorable(slots)
    newest = max(slots.inventory(), key=lambda slot: slot.generation, default=None)
    history = () if newest is None else slots.history(newest.generation)
    generation = -1 if newest is None else newest.generation
    return InheritedSnapshots(read_inventory(slots), commit_point, generation, history, entered)
