"""What the jobs of all three kinds of program have in common: configure and start."""

from __future__ import annotations

import inspect
import logging
import os
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, wraps
from types import FunctionType
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from taskgraph.config import KINDS, Config, ProgramKind
from taskgraph.core.checkpoints.inputs import describe, paths_in
from taskgraph.core.definition import JobDefinition
from taskgraph.core.protocol.faults import Draw, Fault, parse
from taskgraph.core.snapshots.log_file import reserve_log
from taskgraph.core.stored.after_job import PROGRAM_END
from taskgraph.core.stored.default_entry import with_default_place
from taskgraph.core.stored.relative_place import with_place_of_command
from taskgraph.core.system.launcher import Launched, detect, launchers, rank_in, warn_of_lone_tasks
from taskgraph.core.system.memory import available_memory
from taskgraph.core.system.mpi_finalize import finalize_postponed
from taskgraph.core.system.processes import Process
from taskgraph.core.system.warning_handler import name_warnings
from taskgraph.core.tasks.task import Task
from taskgraph.core.watch.console.reporter import Reporter
from taskgraph.errors import UsageError, hide_our_frames
from taskgraph.garbage import JobGarbage, while_importing
from taskgraph.ids import TaskId
from taskgraph.notices import note_launchers

if TYPE_CHECKING:
    from taskgraph.core.stored.stored_run import StoredRun

_MANY_TASKS = 100_000
_TASK_BYTES, _PLACE_BYTES = 2048, 8
"""Lower bounds of what a task costs the process that runs it, and each process that knows where it runs."""

_Runner: TypeAlias = "Callable[[JobDefinition, Reporter, StoredRun | None], int]"

_garbage = JobGarbage()


class TaskBuilder(Protocol):
    """An object that creates tasks."""

    def build(self, task_id: TaskId) -> Task:
        """Return the task with this id. Called on each rank that has a replica of it."""


def _takes_task_id(build: Callable[..., object]) -> bool:
    try:
        signature = inspect.signature(build, follow_wrapped=False)
    except (TypeError, ValueError):  # compiled code may not say
        return True
    try:
        signature.bind(0)
    except TypeError:
        return False
    return True


def _explaining(cls: type) -> Callable[[TaskId], object]:
    """Return a builder that calls a class. Its signature may not show that it refuses the id, as with ``*args``.

    Stored jobs have a digest of the code of `build`, under its module and its name. So it can neither change nor move.
    """

    @wraps(cls, updated=())
    def build(task_id: TaskId) -> object:
        try:
            return cls(task_id)
        except TypeError as error:
            raise UsageError(
                f"the task builder is called with the id of a task, and {cls.__name__}({task_id}) failed: {error}. If "
                f"it takes no id, write set_task_builder(lambda task_id: {cls.__name__}(...))"
            ) from error

    return build


def checked_builder(builder: Callable[[TaskId], Task] | TaskBuilder) -> Callable[[TaskId], object]:
    """Return the function that creates tasks, given the argument of ``set_task_builder``. Raises UsageError."""
    build = getattr(builder, "build", builder)
    if isinstance(builder, type) and issubclass(builder, Task):  # a method `build` is the task's own business
        build = builder
    elif isinstance(builder, type) and isinstance(inspect.getattr_static(builder, "build", None), FunctionType):
        raise UsageError(f"builder={builder.__name__} is a class: pass an instance, such as {builder.__name__}(...)")
    if not callable(build):
        raise UsageError(f"builder={builder!r} must be callable or have a build method")
    if not _takes_task_id(build):
        name = getattr(build, "__name__", "build")
        raise UsageError(
            f"the task builder is called with the id of a task, and {name} does not take that as its one argument: "
            f"write set_task_builder(lambda task_id: {name}(...))"
        )
    return _explaining(build) if isinstance(build, type) else build


def _refuse_too_many(num_tasks: int, launched: Launched | None) -> None:
    """Raise UsageError if this process cannot hold its share of the tasks, however small they are."""
    ranks = 1 if launched is None else launched.size
    if num_tasks < _MANY_TASKS or ranks is None:
        return
    needed, free = num_tasks * (_PLACE_BYTES + _TASK_BYTES // ranks), available_memory()
    if needed > free:
        raise UsageError(
            f"num_tasks={num_tasks} needs at least {needed >> 20} MiB in each process, but only {free >> 20} MiB are "
            "free: use fewer tasks, and give each more work"
        )


def _runner(launched: Launched | None) -> _Runner:
    """Import the function that runs a job: in one process, which needs neither MPI nor gRPC, or as a rank."""
    if launched is None:
        with while_importing():
            from taskgraph.core.rank.alone import run_alone

        warn_of_lone_tasks(os.environ)
        return run_alone
    with while_importing():
        from taskgraph.core.rank.rank import run_rank
    return run_rank


@cache  # a program may configure its job several times
def _warn_of_no_effect(option: str, kind: ProgramKind) -> None:
    if not rank_in(os.environ):
        others = " and ".join(other.value for other in KINDS[option])
        logging.getLogger(__name__).warning(
            "%s= has no effect on %s, only on %s: remove it", option, kind.value, others
        )


class BaseJob:
    """Options and a task builder, and the start in this process or as a rank. `taskgraph.Job` has the parameters."""

    _kind = ProgramKind.GRAPH
    """Decides which options apply."""

    def __init__(self, name: str, num_tasks: int, /, **options: Any) -> None:
        name_warnings()
        note_launchers(process.pid for process in launchers(Process.current()))
        for option, value in (("name", name), ("num_tasks", num_tasks)):
            if value is None:
                raise UsageError(f"{option}=None is not allowed: every job needs a value for it")
        faults = options.get("faults")
        if isinstance(faults, Fault | Draw):
            options["faults"] = str(faults)
        elif faults is not None and not isinstance(faults, str):
            options["faults"] = "; ".join(map(str, faults))
        settled = {"name": name, "num_tasks": num_tasks, "inputs": describe(options.get("inputs")) or None}
        self._config = Config.from_env(os.environ, self._kind, **options | settled)
        for option, value in options.items():
            if value is not None and self._kind not in KINDS[option]:
                _warn_of_no_effect(option, self._kind)
        if options.get("checkpoint") is None:
            self._config = with_default_place(with_place_of_command(self._config))
        parse(self._config.faults)  # raises UsageError now instead of later on every rank
        self._build: Callable[[TaskId], object] | None = None
        self._named = paths_in(options.get("inputs"))
        self._stored: StoredRun | None = None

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
            In a job with a single process, any exception of user code. Its traceback omits the engine's frames.
        """
        self._before_start()
        launched = detect(os.environ)
        run = _runner(launched)
        try:
            with _garbage.collected():
                return self._start(run, launched)
        except Exception as error:
            hide_our_frames(error)
            raise

    def _start(self, run: _Runner, launched: Launched | None) -> int:
        PROGRAM_END.begin_job()
        program, status = self._program(), None
        _refuse_too_many(self._config.num_tasks, launched)
        reporter = self._reporter(launched)
        with finalize_postponed(), ExitStack() as at_end:
            at_end.callback(lambda: reserve_log(program.config))  # the job may still get another number
            if program.config.checkpoint is not None:
                with while_importing():
                    from taskgraph.core.stored.stored_run import StoredRun

                    stored = self._stored = StoredRun(program, self._named)
                at_end.callback(setattr, self, "_stored", None)
                at_end.callback(lambda: stored.end(status))
            at_end.callback(program.ended)
            status = run(program, reporter, self._stored)
        return PROGRAM_END.noted(self._config.name, status)

    def _before_start(self) -> None:
        pass

    def _reporter(self, launched: Launched | None) -> Reporter:
        return Reporter(self._config, launched)

    def _program(self) -> JobDefinition:
        """Return the configured job for the engine. Raise UsageError if there is no task builder."""
        if self._build is None:
            raise UsageError(f"job {self._config.name!r} has no task builder: call set_task_builder before start")
        return self._define(self._build)

    def _define(self, build: Callable[[TaskId], object]) -> JobDefinition:
        raise NotImplementedError
