"""After a relaunch, send each snapshot to the host that runs its task in the new attempt.

A relaunch may place a task on a host that has no snapshot of it. A rank on a host that does have one then sends it over
MPI, before the first epoch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from taskgraph.core.checkpoints.descriptions import encode_descriptions, keep_descriptions, kept_descriptions
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.history import in_current_history
from taskgraph.core.protocol.resume_after_relaunch import handovers
from taskgraph.core.replicas import HandedOver
from taskgraph.core.snapshots.notes import committed_called_of
from taskgraph.core.snapshots.shared_parts import contents_of
from taskgraph.core.snapshots.slots import Refusal, SlotDir
from taskgraph.core.system.host_directory import HostDir
from taskgraph.errors import TaskgraphError
from taskgraph.ids import TaskId

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm


def hand_over(
    communicator: Intracomm, decision: Decision, directory: HostDir
) -> tuple[Decision, dict[TaskId, HandedOver]]:
    """Exchange the snapshots, and return the updated decision and the snapshots received. All ranks call this."""
    decision, senders = handovers(decision)
    if not senders:
        return decision, {}
    from mpi4py.util import pkl5  # a snapshot may have more than 2 GB

    large, rank, slots = pkl5.Intracomm(communicator), communicator.rank, SlotDir.open(directory.slots)
    # The sends are nonblocking. A rank that waited for its receiver could not receive in the meantime, which would
    # block its own sender, and so on through the whole job.
    own = [task for task, sender in senders.items() if sender == rank]
    kept, sends = kept_descriptions(slots.path) if own else {}, []
    for task in own:
        handed = _read(slots, decision, task)
        sends.append(large.isend((handed, kept.get((task, handed.form))), decision.layout.primary(task)))
    received = {
        task: large.recv(source=senders[task]) for task in decision.layout.primaries_of(rank) if task in senders
    }
    pkl5.Request.waitall(sends)
    if descriptions := [description for _, description in received.values() if description is not None]:
        keep_descriptions(slots.path, encode_descriptions(descriptions))
    if rank == min(decision.ranks_of[decision.host_of[rank]]):
        for snapshot in slots.inventory():
            if snapshot.boundary < decision.safe:
                slots.free(snapshot, decision.generation)
    return decision, {task: handed for task, (handed, _) in received.items()}


def _read(slots: SlotDir, decision: Decision, task: TaskId) -> HandedOver:
    for found in slots.inventory(task):
        counts = in_current_history(found.boundary, found.generation, decision.history)
        contents = contents_of(slots, found) if counts and found.boundary == decision.boundary else Refusal.GONE
        if not isinstance(contents, Refusal) and not isinstance(parts := contents.copies(slots), Refusal):
            return HandedOver(parts, committed_called_of(found.note), found.form)
    raise TaskgraphError(f"the snapshot of task {task} at boundary {decision.boundary} is gone from its host")
