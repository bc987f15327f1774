"""What the engine needs of any graph: the user's own, or a ready-made one."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from numpy.typing import NDArray

from taskgraph.config import Inputs
from taskgraph.core.checkpoints.inputs import describe
from taskgraph.core.definition import (
    Audit,
    Board,
    Encoded,
    FactSource,
    JobDefinition,
    JoinedRanks,
    Observe,
    OutputEvents,
    RankOutputs,
    ReplayRecorder,
    UserCode,
)
from taskgraph.core.protocol.placement import Placed
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.system.file_use import FILE_USE
from taskgraph.core.system.fingerprints import MOST_HASHED, fingerprints_of
from taskgraph.core.system.origin import add_package_of
from taskgraph.core.tasks.framework import Framework, ReplicatedState, Saved, SavedObjects
from taskgraph.core.tasks.task import Task
from taskgraph.graph.base_job import GraphJob, started
from taskgraph.graph.driver import DriverVariables
from taskgraph.graph.objects import ProtectedObjects
from taskgraph.graph.random_streams import SeededTask, UnusedSeeds, build_seeded
from taskgraph.graph.replay.recorder import TaskRecorder
from taskgraph.graph.replicated import ReplicatedObject, replicated_of
from taskgraph.graph.values import GraphCodec
from taskgraph.ids import ReplicatedId, TaskId
from taskgraph.state.outputs.job_outputs import outputs_of
from taskgraph.state.outputs.program import PROGRAM
from taskgraph.state.registry import own_device


class GraphDefinition(JobDefinition):
    """One run of a graph whose tasks have no state but what they protect. It is also its own `UserTasks`."""

    codec = GraphCodec
    has_own_streams = False

    def __init__(
        self, job: GraphJob, build: Callable[[TaskId], object], unused_seeds: UnusedSeeds | None = None
    ) -> None:
        job._encoded, job._results, job._is_main = None, None, False
        job._refusal = ""
        config = job._config
        for cls in _subclasses(Task):
            add_package_of(cls)
        self._unused_seeds = unused_seeds
        seeded = partial(build_seeded, config.seed, build, self._unused_seeds)
        super().__init__(config, seeded if config.random_streams else build)
        self._job, self.linkages = job, dict(job._linkages)
        module = sys.modules.get(getattr(build, "__module__", None) or "__main__")
        self._variables = {} if module is None else vars(module)
        self._board: Board | None = None
        self.user_tasks = self

    def user_code(self) -> UserCode:
        linkages = {f"the linkage {name}": linkage for name, linkage in self.linkages.items()}
        return UserCode({"the task builder": self._job._build, **linkages}, task_classes=_subclasses(Task))

    def evidence(self) -> FactSource:
        from taskgraph.state.inputs.evidence import JobEvidence  # only jobs that may resume pay for this import

        return JobEvidence(self.config, self.user_code(), has_own_streams=self.has_own_streams)

    def files(self) -> dict[str, str]:
        return fingerprints_of(FILE_USE.inputs(), MOST_HASHED) | super().files()

    def identity(self) -> Inputs:
        """Add the driver's lists of files: with a fixed number of tasks, one more file changes their shares."""
        identity = super().identity()
        with suppress(Exception):  # the search meets objects of any library
            for name, paths in DriverVariables(self._variables, self._job._build).lists_of_files().items():
                identity += describe(paths, name)
        return identity

    def place(self, workers: int) -> Placed:
        return Placed() if self._job._placing is None else self._job._placing(workers)

    def joined(self, ranks: JoinedRanks) -> None:
        self._board = ranks.board

    def takes_tasks(self, tasks: Sequence[TaskId]) -> None:
        if self._job._stored is not None:
            self._job._stored.evidence.watch_driver()
        if PROGRAM.watch is None:  # otherwise the rollback of the files does this
            PROGRAM.connect_restored()

    def outputs(self, run: str, events: OutputEvents, *, is_over: bool) -> RankOutputs | None:
        return outputs_of(self.config, run, events, is_over=is_over)

    def audit(self) -> Audit | None:
        return None

    def observer(self) -> Observe | None:
        """See `UserTasks`. The tasks of a ready-made graph depend on the timing of their child processes."""
        return None

    def recorder(self) -> ReplayRecorder:
        return TaskRecorder(self.config, [*started[: self._job._position], self._job._config.name])

    def wrap(self, task_id: TaskId, task: Task) -> Task:
        return SeededTask(self.config.seed, task_id, task, self._unused_seeds) if self.config.random_streams else task

    def device(self) -> Any:
        return own_device.device()

    def uses_devices(self) -> bool:
        return own_device.uses_devices()

    def replicate(self, replicated: ReplicatedId, build: Callable[[], object]) -> ReplicatedState:
        of_driver = DriverVariables(self._variables, self.build).objects()
        return ReplicatedObject(replicated, build, self.config, of_driver)

    def replica_of(self, task: Task, framework: Framework) -> Replica:
        own, replicated = framework._close_init(), replicated_of(framework)
        state: dict[str, NDArray[Any] | Saved | SavedObjects] = {**own, **framework._replicated_states}
        for one in replicated:
            one.add_task(framework.task_id, task)

        saved = None
        if objects := framework._take_objects():
            saved = state[", ".join(objects)] = self.protected_objects(task, framework, own, objects)
        return Replica(framework.task_id, task, framework, state, saved)

    def protected_objects(
        self, task: Task, framework: Framework, own: Mapping[str, NDArray[Any] | Saved], objects: Mapping[str, object]
    ) -> ProtectedObjects:
        """Return what saves the objects that a task has protected. `own` is the rest of its protected state."""

        def beside() -> dict[str, object]:
            arrays = {f"(array) {name}": view.base for name, view in own.items() if not isinstance(view, Saved)}
            parts = (one.parts().items() for one in replicated_of(framework))
            return {f"(replicated) {path}": part for items in parts for path, part in items} | arrays

        is_readable = self.config.checkpoint is not None
        return ProtectedObjects(task, framework, objects, beside, is_readable=is_readable)

    def accepts_results(self, size: int, free: int) -> bool:
        return size <= free

    def take_results(self, results: Mapping[TaskId, Encoded], *, is_main: bool, refusal: str = "") -> None:
        self._job._encoded, self._job._refusal = results, refusal
        if is_main:  # `taskgraph.testing.run` has all ranks in one process
            self._job._is_main = True


def _subclasses(cls: type[object]) -> list[type]:
    return [one for child in cls.__subclasses__() for one in (child, *_subclasses(child))]
