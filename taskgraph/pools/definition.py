"""A pool as the engine sees it: a graph that saves only its records, and resumes on any number of tasks."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from taskgraph.checkpoints.file import OBJECTS
from taskgraph.checkpoints.store import CheckpointStore
from taskgraph.errors import UsageError
from taskgraph.graph.job import GraphDefinition, Job
from taskgraph.ids import Epoch, TaskId
from taskgraph.pools.records import RecordedResults
from taskgraph.protocol.checkpoints import Manifest
from taskgraph.snapshots.definition import Audit
from taskgraph.snapshots.replica import Replica
from taskgraph.tasks.framework import Framework
from taskgraph.tasks.task import Task

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

_STATE = "recorded results"


class PoolDefinition(GraphDefinition):
    """One run of a pool. `begin_generation` is called with this rank's tasks at the start and after each failure."""

    def __init__(
        self,
        job: Job,
        build: Callable[[TaskId], object],
        records: RecordedResults,
        begin_generation: Callable[[Sequence[TaskId]], None],
    ) -> None:
        super().__init__(job, build)
        self._records, self._begin_generation = records, begin_generation

    def agree(self, communicator: Intracomm | None) -> None:
        """Take the checkpoint at this job's position in the program. The keys tell whether its results apply."""

    def audit(self) -> Audit:
        """Return an audit that looks for nothing, since no user code runs in these tasks."""
        return _GenerationWatch(self._begin_generation)

    def locate(self, boundary: Epoch) -> str:
        """Say where a resumed job continues."""
        return "the first call without a recorded result"

    def replica_of(self, task: Task, framework: Framework) -> Replica:
        """Return a task. Only task 0 has state."""
        replica = Replica(framework.task_id, task, framework, {} if framework.task_id else {_STATE: self._records})
        replica.read_checkpoint = self._read_checkpoint
        return replica

    def _read_checkpoint(self, replica: Replica, store: CheckpointStore, manifest: Manifest) -> Epoch:
        if replica.id == 0:
            header, _, *rest = store.patiently(partial(_parts_in, store, manifest))
            self._records.load([header, b"", *rest])  # no key vouches for the result of main, which may be edited
        return manifest.name.boundary


def _parts_in(store: CheckpointStore, manifest: Manifest) -> list[bytearray]:
    with store.open_task(manifest, 0) as reader:
        if [part.name for part in reader.head.parts[:1]] != [_STATE]:
            raise UsageError(
                f"checkpoint {manifest.name} of job {manifest.job!r} was not written by a pool: use another name="
            )
        return [reader.read(number) for number, part in enumerate(reader.head.parts) if part == OBJECTS]


class _GenerationWatch(Audit):
    def __init__(self, begin_generation: Callable[[Sequence[TaskId]], None]) -> None:
        self._begin_generation = begin_generation
        self.reasons = self.doubts = ()

    def build(self, make: Callable[[], Replica]) -> Replica:
        return make()

    def begin(self, primaries: Sequence[Replica], boundary: Epoch) -> Epoch:
        self._begin_generation([replica.id for replica in primaries])
        return sys.maxsize

    def look(self, epoch: Epoch) -> Epoch:
        return sys.maxsize

    def _ignore(self, *arguments: Any, **keywords: Any) -> None:
        pass

    before_look = last_look = report = add_finding = close = _ignore
