"""Named points of the runtime, and a hook that is called when the runtime reaches one.

There is no hook unless one is set, so a point costs one lookup. The hook is called in the thread that reaches the
point, which may be the sidecar's. An exception that it raises is raised at the point. Failures are injected this way,
and a run records a proof of what it computed.

==========================  ===========================================================================================
point                       reached
==========================  ===========================================================================================
``epoch``                   an epoch begins; the subject is its number
``step``                    a step of a loop program begins; the subject is its number, and that of all steps before it
``state``                   the same, or a loop has ended; the subject is the loop
``compute.begin``           a processor is about to run, or a step of a loop program; then the subject is ``"step"``
``compute.end``             the code of a processor has returned
``send.put``                a value for another rank was put, or a part of a collective was sent
``send.middle``             the header of a large value was sent, the payload was not
``send.pending``            all processors have run, large values may still be in transit
``snapshot.middle``         a slot is filled, but not marked as complete
``snapshot.writing``        on disk: a piece of a file is about to be written (checkpoint thread)
``snapshot.written``        on disk: the files of this rank are in the store (checkpoint thread)
``snapshot.listed``         on disk: the manifest is written, and etcd does not know it (checkpoint thread of the root)
``snapshot.complete``       all slots of a snapshot are complete, no other rank has been notified
``replicate.begin``         a copy of a snapshot is about to be sent
``replicate.middle``        the header of a copy was sent, the payload was not
``replicate.sent``          a copy was handed to MPI
``replicate.arrived``       on a backup: a copy was received, and is not in its slot
``replicate.filled``        on a backup: the copy is in its slot, which is not marked as complete
``replicate.stored``        on a backup: the copy is complete, and not acknowledged
``commit.sent``             this rank has sent a message about a commit
``commit.received``         this rank knows of a commit, and has not recorded it
``commit.recorded``         the commit is recorded, ``committed`` was not called
``commit.exiting``          the last epoch is safe, ``exit`` was not called
``commit.ending``           this rank has sent a message about the end of the job
``recovery.floor``          the floor of the host was raised, nothing is published (sidecar)
``recovery.writing``        a recovery is about to write to etcd (sidecar)
``recovery.written``        a recovery has written to etcd (sidecar)
``recovery.left``           this rank has left the epoch, and waits for the decision
``recovery.decided``        there is a decision, this rank has not adopted it
``recovery.adopted``        this rank has adopted the decision, and has not restored the state
``recovery.restored``       the state is restored; the subject is the `Decision`
``exit``                    the last epoch is safe, ``exit`` of tasks comes next; the subject is (generation, replicas)
``results``                 ``exit`` of a graph's tasks on this rank has returned; the subject is the results, by task
``path``                    the engine takes a path that a size or a count has selected; the subject is its name
``end``                     this rank leaves the job; the subject is the `Ending`
==========================  ===========================================================================================
"""

from __future__ import annotations

from collections.abc import Callable

PHASES = {
    "compute": ("begin", "end"),
    "send": ("put", "middle", "pending"),
    "snapshot": ("middle", "complete"),
    "replicate": ("begin", "middle", "sent", "arrived", "filled", "stored"),
    "commit": ("sent", "received", "recorded", "exiting", "ending"),
    "recovery": ("floor", "writing", "written", "left", "decided", "adopted", "restored"),
}
"""The points where failures may be injected, by phase."""

POINTS = tuple(f"{phase}.{point}" for phase, points in PHASES.items() for point in points)
DISK_POINTS = ("snapshot.writing", "snapshot.written", "snapshot.listed")
"""Further points, which only a job with snapshots on disk reaches. Random faults never choose them."""

Hook = Callable[[str, object], None]
"""Called as ``hook(point, subject)``."""

hook: Hook | None = None
"""The hook, or None. It is set before the sidecar starts, and not changed afterwards."""


def reached(point: str, subject: object = None) -> None:
    """Call the hook, if there is one, for a point that the runtime has reached."""
    if hook is not None:
        hook(point, subject)


def took(path: str) -> None:
    """Report a path that `taskgraph.thresholds` has selected. The tests check that random kills meet each of them."""
    if hook is not None:
        hook("path", path)
