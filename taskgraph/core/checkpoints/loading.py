"""Read checkpoints from other programs than the job: the state of its tasks, by task and name."""

from __future__ import annotations

import logging
import math
import os
import re
from collections.abc import Iterator, Mapping
from functools import cached_property
from itertools import takewhile
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.config import JOB_NAME, Config
from taskgraph.core.checkpoints.file import LOOP, OBJECTS, WAITING, Part, memory_of
from taskgraph.core.checkpoints.heartbeat import wait_for_rescue
from taskgraph.core.checkpoints.reading import Values, read_summary
from taskgraph.core.checkpoints.store import CheckpointStore, jobs_at
from taskgraph.core.checkpoints.time_limits import ask
from taskgraph.core.checkpoints.values import dtype_of
from taskgraph.core.protocol.checkpoints import Manifest, Name, in_order
from taskgraph.core.system.host_answers import once_on_host
from taskgraph.core.system.warning_handler import name_warnings
from taskgraph.errors import CheckpointDamaged, CheckpointError, CheckpointTooNew, UsageError
from taskgraph.ids import Epoch, TaskId
from taskgraph.texts import without_login

log = logging.getLogger(__name__)


class Checkpoint(Mapping[TaskId, Mapping[str, Any]]):
    """The state of all tasks after some step or epoch: ``checkpoint[task]["name"]``.

    For a loop, each task maps its variables, and paths within them, to their values (`Values`). For a graph, each task
    does the same for its attributes and for the names passed to `protect`. State with a ``save`` function appears as
    the bytes that it returned. Every access reads the file and returns new arrays.

    Attributes
    ----------
    job
        The job's name.
    epoch
        Number of epochs that the job had finished.
    is_final
        True if this is the final state of the job.

    Raises
    ------
    TaskgraphError
        On access to a task, if its file is damaged or has been removed. A running job removes its old checkpoints.
    """

    def __init__(self, store: CheckpointStore, manifest: Manifest) -> None:
        self._store = store
        self._manifest = manifest
        self.job: str = manifest.job
        self.epoch: Epoch = manifest.name.boundary
        self.is_final: bool = manifest.final

    def __repr__(self) -> str:
        what = "final state" if self.is_final else "checkpoint"
        when = f"after {self.epoch} epochs" if self.step is None else f"at step {self.step}"
        return f"<{what} of job {self.job!r} {when}, {len(self)} tasks>"

    @cached_property
    def step(self) -> int | None:
        """The next step of the first task that has a loop, or None for a graph."""
        summaries = takewhile(bool, (read_summary(self._store, self._manifest, task) for task in self))
        return next((one.step for one in summaries if one is not None and one.step is not None), None)

    def __len__(self) -> int:
        return self._manifest.num_tasks

    def __iter__(self) -> Iterator[TaskId]:
        return iter(range(len(self)))

    def __getitem__(self, task: TaskId) -> Mapping[str, Any]:
        if task not in range(len(self)):
            raise KeyError(task)
        return self._store.patiently(lambda: self._read(task))

    def _read(self, task: TaskId) -> Mapping[str, Any]:
        with self._store.open_task(self._manifest, task) as reader:
            parts = reader.head.parts
            if LOOP in parts or OBJECTS in parts:
                return Values(self._store, self._manifest, task, reader)
            values = [_room(part, length) for part, length in zip(parts, reader.head.lengths, strict=True)]
            reader.fill([memory_of(value) if isinstance(value, np.ndarray) else value for value in values])
        named = zip(parts, values, strict=True)
        return {
            part.name: value if isinstance(value, np.ndarray) else bytes(value)
            for part, value in named
            if part != WAITING
        }


def load_checkpoint(url: str | os.PathLike[str], job: str | None = None) -> Checkpoint:
    """Return the newest checkpoint of a job. If the job has finished, this is its final state.

    Parameters
    ----------
    url
        The value that was passed to ``checkpoint=``.
    job
        The job's name. It may be omitted if the store contains only one job. If the store has kept several versions
        of a job, the name means the one that the latest run has used. For another, pass its directory as `url`.

    Raises
    ------
    UsageError
        The store contains several jobs, and `job` was omitted.
    TaskgraphError
        There is no complete checkpoint, one has an unknown format, or the store has failed for a minute.

    Examples
    --------
    >>> import numpy as np
    >>> import taskgraph as tg
    >>> def fit(comm):
    ...     weights = np.zeros(2)
    ...     for step in comm.steps(3):
    ...         weights += 1
    >>> tg.run(fit, tasks=2, name="fit", checkpoint="checkpoints")
    >>> saved = tg.load_checkpoint("checkpoints")
    >>> saved[0]["weights"]  # of task 0
    array([3., 3.])
    """
    name_warnings()
    where = os.fspath(url)
    named = [job] if job is not None else jobs_at(where)
    jobs = list(dict.fromkeys(_meant_by(where, one) for one in named))
    if not named and (found_there := job_at(where)) is not None:
        where, jobs = found_there[0], [found_there[1]]
    if job is not None and jobs != named:
        log.warning(
            "the latest run has stored job %r as %r; %s/%s has another one", job, *jobs, without_login(where), job
        )
    if len(jobs) > 1:
        raise UsageError(f"{where} has checkpoints of several jobs, {', '.join(jobs)}: choose one with job=")
    for one in jobs:
        store = CheckpointStore(where, one)
        found = ask(store, store.survey)
        refuse_too_new(store, found.too_new)
        complete = in_order(found.complete, frozenset())
        if found.damaged and not complete:
            name, why = max(found.damaged.items())
            raise CheckpointDamaged(f"checkpoint {name} of job {one!r} at {store.url} is damaged: {why}")
        for name, why in sorted(found.damaged.items()):
            pass_over(store, name, why)
        if complete:
            return Checkpoint(store, complete[0])
    raise CheckpointError(
        f"{where} has no complete checkpoint{'' if job is None else f' of job {job!r}'}: pass the location that the "
        "job used as checkpoint=, without the job's name. 'taskgraph checkpoint list' shows what is there"
    )


def _meant_by(url: str, job: str) -> str:
    """Return where the latest run has stored a job, such as ``fit`` or its second one of that name, ``fit.job2``."""
    numbered = re.fullmatch(r"(.+)\.job([1-9][0-9]*)", job)
    name, position = (numbered[1], int(numbered[2])) if numbered else (job, 1)
    store = CheckpointStore(url, name)
    latest = ask(store, store.records.latest_run)
    if latest.has_skipped or position > len(latest.jobs):
        return job
    return latest.jobs[position - 1]


def job_at(url: str) -> tuple[str, str] | None:
    """Return the place of the checkpoints and the job's name if a URL is the directory of one job, and else None."""
    place, slash, name = url.rstrip("/").rpartition("/")
    place = place or slash or "."
    is_job = JOB_NAME.fullmatch(name) and not place.endswith(":/") and CheckpointStore(place, name).names()
    return (place, name) if is_job else None


def tasks_of_checkpoint(config: Config, *, also_finished: bool = True) -> int | None:
    """Return the number of tasks in the newest checkpoint of a job that is about to start; None if it has none.

    Parameters
    ----------
    also_finished
        Whether the checkpoints of a run that has finished count.

    Raises
    ------
    CheckpointError
        The store cannot be read.
    """
    if config.checkpoint is None or config.resume == "never":
        return None
    store = CheckpointStore(config.checkpoint, config.name, patience_s=config.checkpoint_timeout_s)

    def look() -> int | None:
        found = ask(store, store.survey)
        if not in_order(found.complete, found.finished) and not config.supervised and wait_for_rescue(store):
            found = ask(store, store.survey)
        complete = in_order(found.complete, frozenset() if also_finished else found.finished)
        return complete[0].num_tasks if complete else None

    # The question at the import of taskgraph has no timeout. Its answer must not serve for a later one.
    return once_on_host(("tasks", store.url, store.path, also_finished, config.checkpoint_timeout_s), look)


def ranks_of_checkpoint(config: Config) -> int | None:
    """Return the number of ranks of the checkpoint that a job with `taskgraph.steps` resumes from, or None.

    Raises
    ------
    UsageError
        The job has another number, and may not resume with that.
    CheckpointError
        The store cannot be read.
    """
    ranks = tasks_of_checkpoint(config, also_finished=config.resume in ("require", "idempotent"))
    if ranks not in (None, config.num_tasks) and not config.other_ranks:
        raise UsageError(
            f"the checkpoint of {config.name!r} was written by {ranks} ranks, and there are {config.num_tasks} now. "
            f"Start it with -n {ranks}; or set TASKGRAPH_OTHER_RANKS=1 to resume on {config.num_tasks} ranks, in which "
            "case the result is not bit-identical; or start from scratch with resume='never'"
        )
    return ranks


def refuse_too_new(store: CheckpointStore, too_new: Mapping[Name, str], instead: str = "") -> None:
    """Raise CheckpointTooNew if there are such checkpoints. They may be newer than all that can be read."""
    if too_new:
        name = max(too_new)
        raise CheckpointTooNew(
            f"checkpoint {name} of job {store.job!r} at {store.url} cannot be read: {too_new[name]}. Use the version "
            f"of taskgraph that wrote it{instead}"
        )


def pass_over(store: CheckpointStore, name: Name, why: str) -> None:
    """Warn that a checkpoint is not used."""
    log.warning("checkpoint %s of job %r at %s is not used: %s", name, store.job, store.url, why)


def _room(part: Part, length: int) -> NDArray[Any] | bytearray:
    """Allocate memory for a part."""
    if part.shape is None:
        return bytearray(length)
    if dtype_of(part.dtype).itemsize * math.prod(part.shape) != length:
        raise CheckpointDamaged(f"{part.describe()} does not have {length} bytes")
    return part.empty()
