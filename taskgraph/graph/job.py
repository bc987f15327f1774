"""The `Job` that a graph program configures and starts."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from taskgraph import thresholds
from taskgraph.config import Placement, Resuming
from taskgraph.core.base_job import TaskBuilder, checked_builder
from taskgraph.core.definition import JobDefinition
from taskgraph.core.tasks.linkage import Linkage
from taskgraph.core.tasks.task import Task
from taskgraph.errors import UsageError
from taskgraph.garbage import while_importing
from taskgraph.graph.base_job import GraphJob
from taskgraph.graph.placing import Place, Weights
from taskgraph.graph.values import GraphCodec
from taskgraph.ids import TaskId

if TYPE_CHECKING:
    from taskgraph.graph.topology import Topology


class Job(GraphJob):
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
        Number of backup replicas of each task. By default, a job on several hosts has one.
    placement
        With ``"buddy"``, every rank runs tasks and holds backups. With ``"dedicated"``, some ranks only hold backups.
    weights
        Each task's work in any unit, as a sequence of numbers or a function of the task id. Ranks get equal shares of
        the work, including when they take over from a dead rank. By default, all tasks weigh the same.
    place
        A function ``place(task_id, num_ranks)`` that returns the rank on which a task starts. By default, placement
        follows `weights`.
    checkpoint
        Directory or URL in which to write checkpoints, and to look for one at startup. By default, a script that is
        stopped or has run for a minute uses a folder in its directory. False turns checkpoints off.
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
        Seed of ``ctx.rng`` of all tasks, and of their states of the global random generators. By default ``ctx.rng``
        has the seed 0, and those states follow from the seeds of the script, or from entropy if it has none.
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
        checkpoint: str | os.PathLike[str] | bool | None = None,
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
            weights=weights,
            place=place,
            checkpoint=checkpoint,
            checkpoint_every=checkpoint_every,
            resume=resume,
            inputs=inputs,
            seed=seed,
            etcd=etcd,
            **options,
        )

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
        if self._refusal:
            raise UsageError(self._refusal)
        if self._results is None:
            if self._encoded is None and self._config.results == "main":
                raise UsageError(
                    f"this process has no results of job {self._config.name!r}: with results='main' only the main "
                    "process of a finished job has them, so read them under 'if job.is_main:'"
                )
            if self._encoded is None:
                raise UsageError(
                    f"job {self._config.name!r} has no results, since it has not finished: read them after start(), "
                    "under 'if job.is_main:'"
                )
            codec = GraphCodec()
            self._results = [
                codec.decode(frames, copies=sum(map(len, frames)) <= thresholds.LARGE_STATE) if frames else None
                for _, frames in sorted(self._encoded.items())
            ]
            self._encoded = None
        return self._results

    def set_task_builder(self, builder: Callable[[TaskId], Task] | TaskBuilder) -> None:
        """Set the function that creates tasks: a callable of the task id, or an object with ``build(task_id)``."""
        self._build = checked_builder(builder)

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
        for name, linkage in topology.linkages(self._config.num_tasks).items():
            self.add_linkage(name, linkage)

    def _define(self, build: Callable[[TaskId], object]) -> JobDefinition:
        with while_importing():  # loops and pools do not pay for it
            from taskgraph.graph.definition import UserGraph
        return UserGraph(self, build)
