"""The `Job` that a driver configures and starts."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import Any, Protocol

from taskgraph.backends.launcher import Launched, detect, warn_of_lone_tasks
from taskgraph.backends.mpi_finalize import finalize_postponed
from taskgraph.config import Config, Placement, Resuming
from taskgraph.console.log import name_warnings
from taskgraph.console.reporter import Reporter
from taskgraph.errors import UsageError
from taskgraph.ids import TaskId
from taskgraph.program.garbage import while_importing
from taskgraph.program.inputs import describe
from taskgraph.program.task import Task
from taskgraph.program.topology import Linkage, Topology
from taskgraph.protocol.faults import Draw, Fault, parse
from taskgraph.runtime.checkpoints.same_name import has_finished, numbered
from taskgraph.runtime.rank import exit  # noqa: F401  # it must register its exit handler before the program does
from taskgraph.runtime.state.replicas import JobDefinition


class TaskBuilder(Protocol):
    """An object that creates tasks."""

    def build(self, task_id: TaskId) -> Task:
        """Return the task with this id. Called on each rank that has a replica of it."""


class Job:
    """A job: tasks, the relations between them, and options.

    Every rank creates the same `Job` and starts it. ``mpirun -n N python driver.py`` runs N ranks, plain
    ``python driver.py`` runs one.

    Parameters
    ----------
    name
        Name of the job: letters, digits, ``_``, ``.``, ``-``; at most 64 characters.
    num_tasks
        Number of tasks.
    epochs
        Number of epochs; None: until a task calls ``shutdown``.
    backups
        Number of backup replicas of each task.
    placement
        ``"buddy"``: every rank runs tasks and backs up others; ``"dedicated"``: backup ranks only wait.
    checkpoint
        Directory or URL for checkpoints, which is also searched at the start; None: no checkpoints.
    checkpoint_every
        Number of epochs between two checkpoints, or a time such as ``"10m"``; ``"auto"``, the default: computed from
        their cost and `mtbf_s`.
    resume
        Whether to resume from the newest complete checkpoint. ``"auto"``, the default: if there is one; ``"never"``:
        start from the beginning; ``"require"``: fail if there is none; ``"changed"``: like ``"auto"``, although the
        inputs differ. Only ``"require"`` accepts checkpoints that another user has written.
    inputs
        What the results depend on, such as parameters and input arrays: the result of `argparse`, a dict, a data class,
        or a single value. If the checkpoint was made with other inputs, the job fails with an error that names the
        difference. A path is compared by its name: use ``path.read_bytes()`` if the content matters.
    seed
        Seed of ``ctx.rng`` of all tasks.
    etcd
        Endpoints of an etcd, as ``"host:port,host:port"`` or a sequence; None: the job starts its own.
    **options
        Any other field of `taskgraph.config.Config`. Each option can also be set in the environment, as ``TASKGRAPH_``
        and its name in capitals. An argument takes precedence over the environment.

    Raises
    ------
    UsageError
        An option is unknown or out of bounds.
    """

    def __init__(
        self,
        name: str,
        num_tasks: int,
        *,
        epochs: int | None = None,
        backups: int | None = None,
        placement: Placement | None = None,
        checkpoint: str | os.PathLike[str] | None = None,
        checkpoint_every: int | str | timedelta | None = None,
        resume: Resuming | None = None,
        inputs: object = None,
        seed: int | None = None,
        etcd: str | Sequence[str] | None = None,
        **options: Any,
    ) -> None:
        name_warnings()
        unknown = sorted(options.keys() - Config.__slots__)
        if unknown:
            raise UsageError(f"{unknown[0]}={options[unknown[0]]!r}: Job has no option of that name")
        for option, value in (("name", name), ("num_tasks", num_tasks)):
            if value is None:
                raise UsageError(f"{option}=None: every job needs one")
        if not isinstance(etcd, str | Sequence | None):
            raise UsageError(f"etcd={etcd!r} is neither 'host:port,...' nor a sequence of endpoints")
        faults = options.get("faults")
        if isinstance(faults, Fault | Draw):
            options["faults"] = str(faults)
        elif faults is not None and not isinstance(faults, str):
            options["faults"] = "; ".join(map(str, faults))
        self.config = Config.from_env(
            os.environ,
            name=name,
            num_tasks=num_tasks,
            epochs=epochs,
            backups=backups,
            placement=placement,
            checkpoint=checkpoint,
            checkpoint_every=checkpoint_every,
            resume=resume,
            inputs=describe(inputs) or None,
            seed=seed,
            etcd=etcd if etcd is None or isinstance(etcd, str) else tuple(etcd),
            **options,
        )
        if self.config.uses_steps:
            raise UsageError("placement='steps' is not one of buddy, dedicated")
        parse(self.config.faults)  # raises UsageError now instead of later on every rank
        self._build: Callable[[TaskId], object] | None = None
        self._linkages: dict[str, Linkage] = {}

    def set_task_builder(self, builder: Callable[[TaskId], Task] | TaskBuilder) -> None:
        """Set the function that creates tasks: a callable of the task id, or an object with ``build(task_id)``."""
        build = getattr(builder, "build", builder)
        if not callable(build):
            raise UsageError(f"builder={builder!r} is neither callable nor has a build method")
        self._build = build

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
            raise UsageError(f"linkage name={name!r} is not a name: give a non-empty str")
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
            The topology does not fit the number of tasks, or a name is used already.
        """
        if isinstance(topology, type) or not callable(getattr(topology, "linkages", None)):
            raise UsageError(f"topology={topology!r} is not a topology: give an object like taskgraph.topology.Ring()")
        for name, linkage in topology.linkages(self.config.num_tasks).items():
            self.add_linkage(name, linkage)

    def start(self) -> int:
        """Run the job until it ends. Call it on every rank. Each call is a new run.

        While the job runs, only the framework may call MPI. Your own MPI calls must come before or after `start`.

        Returns
        -------
        int
            The exit status, the same on every rank: 0 if the job finished, the argument of ``shutdown`` if a task
            called it, nonzero after an error. The error has then been printed once.

        Raises
        ------
        UsageError
            The job has no task builder, or the ranks have started different jobs.
        Exception
            In a job with a single process, any exception of user code, unchanged.
        """
        program = self.program()
        if program.config.max_lost_s is not None and not program.returns_result:
            raise UsageError(
                f"max_lost_s={program.config.max_lost_s} is for loops: a failure costs a graph program at most "
                "protect_every epochs"
            )
        program = replace(program, config=numbered(program.config))
        launched = detect(os.environ)
        reporter = self._reporter(launched)
        with finalize_postponed():
            if launched is None:
                from taskgraph.runtime.alone import run_alone

                warn_of_lone_tasks(os.environ)
                status = run_alone(program, reporter)
            else:
                with while_importing():
                    from taskgraph.runtime.rank.rank import run_rank

                status = run_rank(program, reporter)
        if not status:
            has_finished(self.config)
        return status

    def _reporter(self, launched: Launched | None) -> Reporter:
        return Reporter(self.config, launched)

    def program(self) -> JobDefinition:
        """Return the configured job as a plain value. Raise UsageError if there is no task builder."""
        if self._build is None:
            raise UsageError(f"job {self.config.name!r} has no task builder: call set_task_builder before start")
        return JobDefinition(self.config, self._build, dict(self._linkages))
