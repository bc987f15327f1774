"""Support ``taskgraph check`` for a job that runs in one process.

A check writes one checkpoint and records the tasks' state in the following epochs, so that a run which resumes from
that checkpoint can be compared with the original. See `taskgraph.core.checkpoints.check`.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from taskgraph import trace
from taskgraph.core.checkpoints.check import CheckRecorder
from taskgraph.core.checkpoints.single_process import SingleProcessCheckpoints
from taskgraph.core.protocol import messages as do
from taskgraph.core.replicas import Replicas
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.snapshots.samples import samples_of


class CheckedCheckpoints(SingleProcessCheckpoints):
    """Writes the single checkpoint of a check, and records the state of a graph's tasks at each boundary."""

    def __init__(self, recorder: CheckRecorder, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._recorder = trace.hook = recorder

    @property
    def is_stopping(self) -> bool:
        """Whether a boundary is needed soon, because the check is waiting for its checkpoint."""
        return self._recorder.wants_checkpoint

    def take(self, order: do.TakeSnapshot, replicas: Replicas) -> None:
        """Write the checkpoint if it is due, and wait until it is complete."""
        if self._recorder.wants_checkpoint and not self._ends(order):
            self._write_files(*self._copy_all(order, replicas, final=False))
            self._recorder.checkpoint_is_written()
        for replica in replicas.primaries:
            if replica.framework.parts is None:
                where = f"epoch {order.boundary}"
                self._recorder.record(replica.id, where, partial(samples_of, replica), partial(_copy, replica))

    def close(self, *, finished: bool) -> None:
        """End the process if the job has ended before all steps were recorded."""
        if finished:
            self._recorder.exit()
        super().close(finished=False)


def _copy(replica: Replica) -> int:
    return sum(len(part.tobytes() if hasattr(part, "tobytes") else part) for part in replica.parts())
