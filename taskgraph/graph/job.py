"""The `Job` that a graph program configures and starts."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any

from numpy.typing import NDArray

from taskgraph import thresholds
from taskgraph.config import Inputs, Placement, Resuming, from_environment
from taskgraph.core.base_job import BaseJob
from taskgraph.core.checkpoints.inputs import describe
from taskgraph.core.definition import (
    Audit,
    Board,
    Encoded,
    FactSource,
    JobDefinition,
    JoinedRanks,
    ReplayRecorder,
    UserCode,
)
from taskgraph.core.engine.site import conclude
from taskgraph.core.protocol.placement import Placed
from taskgraph.core.protocol.pulse import OwnProgress
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.stored.after_job import PROGRAM_END
from taskgraph.core.system.file_use import FILE_USE
from taskgraph.core.system.fingerprints import MOST_HASHED, fingerprints_of
from taskgraph.core.system.launcher import Launched
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.origin import add_package_of
from taskgraph.core.tasks.framework import Framework, ReplicatedState, Saved, SavedObjects
from taskgraph.core.tasks.linkage import Linkage
from taskgraph.core.tasks.task import Task
from taskgraph.core.watch.console.reporter import Reporter
from taskgraph.errors import UsageError
from taskgraph.graph.audit.audit import GraphAudit
from taskgraph.graph.driver import DriverVariables
from taskgraph.graph.objects import ProtectedObjects
from taskgraph.graph.placing import Place, Placing, Weights
from taskgraph.graph.random_streams import SeededTask, UnusedSeeds, build_seeded
from taskgraph.graph.replay.recorder import TaskRecorder
from taskgraph.graph.replicated import ReplicatedObject, replicated_of
from taskgraph.graph.stored_choice import choose_checkpoints
from taskgraph.graph.values import GraphCodec
from taskgraph.ids import ReplicatedId, TaskId
from taskgraph.state import own_device
from taskgraph.state.driver_values import DriverValues, reached_from

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from taskgraph.graph.topology import Topology

_NOT_STARTED = (
    "job.is_main is False in every process until start() has returned. To do something once at the start, call "
    "ctx.on_commit in epoch 0 of task 0"
)

log = shared_logger(__name__)

before_start: list[Callable[[Job], None]] = []
"""Called with each job that is about to start. ``taskgraph replay`` takes over there."""

_started: list[str] = []
"""The names of the jobs that this program has started."""


class Job(BaseJob):
    """A graph program: its tasks, the relations between them, and its options.

    Every rank creates the same `Job` and starts it. ``mpirun -n N python driver.py`` runs N ranks, plain
    ``python driver.py`` runs one.

    Parameters
    ----------
    name
        Name of the job: letters, digits, ``_``, ``.``, ``-``; at most 64 characters.
    num_tasks
        Number of tasks.
    epochs
        Number of epochs. By default, the job runs until a task calls ``shutdown``.
    backups
        Number of backup replicas of each task.
    placement
        With ``"buddy"``, every rank runs tasks and holds backups. With ``"dedicated"``, some ranks only hold backups.
    weights
        Each task's work in any unit, as a sequence of numbers or a function of the task id. Ranks get equal shares of
        the work, including when they take over from a dead rank. By default, all tasks weigh the same.
    place
        A function ``place(task_id, num_ranks)`` that returns the rank on which a task starts. By default, placement
        follows `weights`.
    checkpoint
        Directory or URL in which to write checkpoints, and to look for one at startup. By default, none are written.
    checkpoint_every
        Number of epochs between checkpoints, or a time such as ``"10m"``. The default, ``"auto"``, computes the
        interval from the cost of a checkpoint and `mtbf_s`.
    resume
        Whether to resume from the newest complete checkpoint. ``"auto"``, the default, resumes if there is one.
        ``"never"`` starts over, and ``"require"`` fails if there is none. ``"changed"`` is like ``"auto"`` but accepts
        different inputs. A finished job returns its stored results if its program was interrupted and nothing has
        changed since. With ``"idempotent"`` it does so even if its program has finished.
        Only ``"require"`` accepts another user's checkpoints.
    inputs
        What the results depend on, such as parameters and input arrays: the result of `argparse`, a dict, a data class,
        or a single value. If the checkpoint was made with other inputs, the job fails with an error that names the
        difference. If the file behind a `pathlib.Path` has changed, a finished job computes again, and an unfinished
        one warns.
    seed
        Seed of ``ctx.rng`` of all tasks, and with ``random_streams=True`` of the global random number generators.
    etcd
        Endpoints of your own etcd, as ``"host:port,host:port"`` or a sequence. By default, the job starts one.
    **options
        Any other field of `taskgraph.config.Config`. Each option can also be set in the environment, as ``TASKGRAPH_``
        and its name in capitals. An argument takes precedence over the environment.

    Raises
    ------
    UsageError
        An option is unknown or out of bounds.

    Examples
    --------
    >>> import taskgraph as tg
    >>> class Hello(tg.Task):
    ...     def set_epoch(self, ctx, epoch):
    ...         ctx.compose(self.greet)
    ...
    ...     def greet(self, ins, outs):
    ...         print("epoch", self.ctx.epoch)
    >>> job = tg.Job("hello", num_tasks=1, epochs=2)
    >>> job.set_task_builder(lambda task_id: Hello())
    >>> status = job.start()
    epoch 0
    epoch 1
    """

    _encoded: Mapping[TaskId, Encoded] | None = None
    _results: list[Any] | None = None
    _is_main: bool | None = None
    _refusal = ""
    _position = 0

    def __init__(
        self,
        name: str,
        num_tasks: int,
        *,
        epochs: int | None = None,
        backups: int | None = None,
        placement: Placement | None = None,
        weights: Weights | None = None,
        place: Place | None = None,
        checkpoint: str | os.PathLike[str] | None = None,
        checkpoint_every: int | str | timedelta | None = None,
        resume: Resuming | None = None,
        inputs: object = None,
        seed: int | None = None,
        etcd: str | Sequence[str] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(
            name,
            num_tasks,
            epochs=epochs,
            backups=backups,
            placement=placement,
            checkpoint=checkpoint,
            checkpoint_every=checkpoint_every,
            resume=resume,
            inputs=inputs,
            seed=seed,
            etcd=etcd,
            **options,
        )
        self._has_seed = seed is not None or from_environment("seed", os.environ) is not None
        self._linkages: dict[str, Linkage] = {}
        self._placing = None if weights is None and place is None else Placing(self.config.num_tasks, weights, place)

    @property
    def results(self) -> list[Any]:
        """The return value of each task's `Task.exit`, indexed by task id.

        Available in every process once the job has finished, or only in the main process with ``results="main"``.

        Raises
        ------
        UsageError
            The job has not finished: it was not started, has failed, or was stopped. Or its results did not fit into
            memory.
        """
        PROGRAM_END.unread = False
        if self._refusal:
            raise UsageError(self._refusal)
        if self._results is None:
            if self._encoded is None and self.config.results == "main":
                raise UsageError(
                    f"this process has no results of job {self.config.name!r}: with results='main' only the main "
                    "process of a finished job has them, so read them under 'if job.is_main:'"
                )
            if self._encoded is None:
                raise UsageError(
                    f"job {self.config.name!r} has no results, since it has not finished: read them after start(), "
                    "under 'if job.is_main:'"
                )
            codec = GraphCodec()
            self._results = [
                codec.decode(frames, copies=sum(map(len, frames)) <= thresholds.LARGE_STATE) if frames else None
                for _, frames in sorted(self._encoded.items())
            ]
            self._encoded = None
        return self._results

    @property
    def is_main(self) -> bool:
        """Whether the job has finished, and this is the one process that should print or store its results."""
        PROGRAM_END.unread = False
        if self._is_main is None:
            self._is_main = False
            log.warning(_NOT_STARTED)
        return self._is_main

    def add_linkage(self, name: str, neighbors: Linkage) -> None:
        """Add a named relation between tasks.

        Parameters
        ----------
        name
            The argument of `Context.neighbors` for this relation.
        neighbors
            Called as ``neighbors(task_id, num_tasks, epoch)`` in every epoch; returns task ids.
        """
        if not isinstance(name, str) or not name:
            raise UsageError(f"linkage name={name!r} must be a non-empty str")
        if name in self._linkages:
            raise UsageError(f"linkage {name!r} was added twice")
        if not callable(neighbors):
            raise UsageError(f"linkage {name!r}: {neighbors!r} is not callable")
        self._linkages[name] = neighbors

    def add_topology(self, topology: Topology) -> None:
        """Add the linkages of a topology under their names.

        Raises
        ------
        UsageError
            The topology does not fit the number of tasks, or a name is already in use.
        """
        if isinstance(topology, type) or not callable(getattr(topology, "linkages", None)):
            raise UsageError(f"topology={topology!r} is not a topology: pass an object like taskgraph.topology.Ring()")
        for name, linkage in topology.linkages(self.config.num_tasks).items():
            self.add_linkage(name, linkage)

    def _program_for_replay(self, file_format: int) -> JobDefinition:
        """Return the job that a replay has recorded. A ready-made graph overrides this if its channels change."""
        return self.program()

    def _own_progress(self, epochs: int) -> OwnProgress | None:
        """Return the count for the progress line and ``--hang-timeout``, given the number of finished epochs.

        A ready-made graph overrides this; None means that epochs are counted. Any thread of any rank may call it, even
        before the tasks are built, so it must neither block nor raise. The line shows the answer of task 0's rank, and
        the supervisor gets that of the first rank on its machine that runs a task.
        """
        return None

    def _reporter(self, launched: Launched | None) -> Reporter:
        return Reporter(self.config, launched, own_progress=self._own_progress)

    def _before_start(self) -> None:
        for call in before_start:
            call(self)
        self._position = len(_started)
        _started.append(self.config.name)

    def _define(self, build: Callable[[TaskId], object]) -> JobDefinition:
        return GraphDefinition(self, build)


class GraphDefinition(JobDefinition):
    """One run of a `Job`, as the engine sees it. It is also its own `UserTasks`."""

    codec = GraphCodec

    def __init__(self, job: Job, build: Callable[[TaskId], object]) -> None:
        job._encoded, job._results, job._is_main = None, None, False
        job._refusal = ""
        config = job.config
        for cls in _subclasses(Task):
            add_package_of(cls)
        self._unused_seeds = None
        if config.random_streams and type(self) is GraphDefinition and not (job._has_seed or config.seed):
            self._unused_seeds = UnusedSeeds(with_script=not job._position)
        seeded = partial(build_seeded, config.seed, build, self._unused_seeds)
        super().__init__(config, seeded if config.random_streams else build)
        self._job, self.linkages = job, dict(job._linkages)
        module = sys.modules.get(getattr(build, "__module__", None) or "__main__")
        self._variables = {} if module is None else vars(module)
        self._board: Board | None = None
        self.user_tasks = self
        may_be_restored = config.checkpoint is not None or config.supervised is not None or config.backups
        self._driver_values = self._values_of_driver(build) if may_be_restored else DriverValues()

    def _values_of_driver(self, build: object) -> DriverValues:
        return DriverValues(lambda: reached_from([build, *self._variables.values(), *_subclasses(Task)]))

    def with_driver_values(self) -> AbstractContextManager[None]:
        return self._driver_values.of_this_run()

    def ended(self) -> None:
        self._driver_values.put_back()

    def user_code(self) -> UserCode:
        linkages = {f"the linkage {name}": linkage for name, linkage in self.linkages.items()}
        return UserCode({"the task builder": self._job._build, **linkages}, task_classes=_subclasses(Task))

    def evidence(self) -> FactSource:
        from taskgraph.state.evidence import JobEvidence  # only jobs with checkpoints pay for this import

        return JobEvidence(self.config, self.user_code())

    def files(self) -> dict[str, str]:
        return fingerprints_of(FILE_USE.inputs(), MOST_HASHED) | super().files()

    def identity(self) -> Inputs:
        """Add the driver's lists of files: with a fixed number of tasks, one more file changes their shares."""
        identity = super().identity()
        with suppress(Exception):  # the search meets objects of any library
            for name, paths in DriverVariables(self._variables, self.build).lists_of_files().items():
                identity += describe(paths, name)
        return identity

    def agree(self, communicator: Intracomm | None) -> None:
        """Choose among the checkpoints of the job's name. Each rank compares its share of the tasks with them."""
        if (stored := self._job._stored) is not None:
            share = slice(None) if communicator is None else slice(communicator.rank, None, communicator.size)
            self.config = choose_checkpoints(
                stored.number, self, self._variables, share, partial(conclude, communicator)
            )

    def place(self, workers: int) -> Placed:
        return Placed() if self._job._placing is None else self._job._placing(workers)

    def joined(self, ranks: JoinedRanks) -> None:
        self._board = ranks.board

    def takes_tasks(self, tasks: Sequence[TaskId]) -> None:
        if self._job._stored is not None:
            with self.with_driver_values():
                self._job._stored.evidence.watch_driver()

    def audit(self) -> Audit | None:
        return GraphAudit(self._variables, self, self._board, self.user_code())

    def recorder(self) -> ReplayRecorder:
        return TaskRecorder(self.config, [*_started[: self._job._position], self._job.config.name])

    def wrap(self, task_id: TaskId, task: Task) -> Task:
        return SeededTask(self.config.seed, task_id, task, self._unused_seeds) if self.config.random_streams else task

    def device(self) -> Any:
        return own_device.device()

    def uses_devices(self) -> bool:
        return own_device.uses_devices()

    def replicate(self, replicated: ReplicatedId, build: Callable[[], object]) -> ReplicatedState:
        of_driver = DriverVariables(self._variables, self.build).objects()
        return ReplicatedObject(replicated, build, self.config, of_driver, self._driver_values)

    def replica_of(self, task: Task, framework: Framework) -> Replica:
        own, replicated = framework.close_init(), replicated_of(framework)
        state: dict[str, NDArray[Any] | Saved | SavedObjects] = {**own, **framework.replicated_states}
        for one in replicated:
            one.add_task(framework.task_id, task)

        def beside() -> dict[str, object]:
            arrays = {f"(array) {name}": view.base for name, view in own.items() if not isinstance(view, Saved)}
            return {f"(replicated) {path}": part for one in replicated for path, part in one.parts().items()} | arrays

        saved = None
        if objects := framework.take_objects():
            driver, is_readable = self._driver_values, self.config.checkpoint is not None
            saved = ProtectedObjects(task, framework, objects, beside, driver=driver, is_readable=is_readable)
            state[", ".join(objects)] = saved
        return Replica(framework.task_id, task, framework, state, saved)

    def accepts_results(self, size: int, free: int) -> bool:
        return size <= free

    def take_results(self, results: Mapping[TaskId, Encoded], *, is_main: bool, refusal: str = "") -> None:
        self._job._encoded, self._job._refusal = results, refusal
        if is_main:  # `taskgraph.testing.run` has all ranks in one process
            self._job._is_main = True


def _subclasses(cls: type[object]) -> list[type]:
    return [one for child in cls.__subclasses__() for one in (child, *_subclasses(child))]
