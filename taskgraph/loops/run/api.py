"""The entry point `taskgraph.run`, which runs an mpi4py-style function as the tasks of a job.

The engine knows only tasks and epochs. This module wraps the user's function in a `Program`, builds a job with one
`LoopTask` for each copy of the function, and translates the engine's epochs into loop steps for display. It also
installs the patches that the job needs, and removes them before the calling script continues.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, ExitStack
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from taskgraph.config import Config, ProgramKind, from_environment
from taskgraph.core.base_job import BaseJob
from taskgraph.core.checkpoints.inputs import ARGUMENTS
from taskgraph.core.checkpoints.loading import tasks_of_checkpoint
from taskgraph.core.definition import Conclude, JobDefinition, OutputEvents, RankOutputs, UserCode
from taskgraph.core.engine.site import conclude, together
from taskgraph.core.protocol.checkpoints import Manifest
from taskgraph.core.protocol.pulse import JobPosition
from taskgraph.core.protocol.summary import Summary
from taskgraph.core.stored.same_name import likely
from taskgraph.core.system.launcher import Launched, detect, hidden_from_children
from taskgraph.core.system.mpi_finalize import replace_finalize, restore_finalize
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.core.system.warning_handler import name_warnings
from taskgraph.core.tasks.task_messenger import MOST_TASKS
from taskgraph.core.watch.console.reporter import Reporter
from taskgraph.errors import TaskgraphError, UsageError, hide_our_frames
from taskgraph.ids import Epoch, TaskId
from taskgraph.loops.definition import LoopDefinition
from taskgraph.loops.resume.provenance import Provenance
from taskgraph.loops.run import adapters  # noqa: F401  # the import makes the adapters available
from taskgraph.loops.run.interrupt import InterruptHandled
from taskgraph.loops.run.process.exit_handlers import ExitHandlers, replace_register
from taskgraph.loops.run.process.private import PrivateValues
from taskgraph.loops.run.process.same_start import keep_differing
from taskgraph.loops.run.program import Program
from taskgraph.loops.run.sandbox.executors import watch_executors
from taskgraph.loops.run.sandbox.kept_files import remove_temporary
from taskgraph.loops.run.sandbox.recording import stop_recording
from taskgraph.loops.run.sandbox.undone_files import allow_files
from taskgraph.loops.run.sandbox.world import allow_world
from taskgraph.loops.run.task import LoopTask
from taskgraph.loops.run.watched import WatchedTasks
from taskgraph.state.cpython.trials import require_loops
from taskgraph.state.finding.walk import Unkeepable
from taskgraph.state.objects import random_state, seeds
from taskgraph.state.outputs.job_outputs import outputs_of
from taskgraph.state.registry import holdings, patches
from taskgraph.state.registry.adapter import load_adapters
from taskgraph.state.registry.patches import When

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

log = shared_logger(__name__)


class _LoopJob(BaseJob):
    """The job of a `run` call. It reports progress in steps of the user's loops, and not in epochs."""

    _kind = ProgramKind.RUN

    def __init__(self, name: str, tasks: int, **options: Any) -> None:
        super().__init__(name, tasks, **options)
        self.made: dict[TaskId, LoopTask] = {}
        self.code = UserCode()
        self.private: PrivateValues | None = None
        self.provenance: Provenance | None = None

    def _define(self, build: Callable[[TaskId], object]) -> JobDefinition:
        return _RunDefinition(self, build)

    def step_of(self, task_id: TaskId) -> int | None:
        """Return how many steps a task has completed before its current one, or None if it is outside its loops."""
        task = self.made[task_id]
        return task.steps_before if task.is_in_loop else None

    def _reporter(self, launched: Launched | None) -> Reporter:
        return Reporter(self._config, launched, self._position)

    def _position(self) -> JobPosition:
        """Return the progress of the first unfinished task in this process. Backups do not run, and are ignored."""
        begun = [task for _, task in sorted(self.made.items()) if task.has_begun]
        if not begun:
            return JobPosition("step", 0, is_in_loop=False)
        task = next((task for task in begun if not task.thread.is_done), begun[0])
        at, beats = task.count, task.mailbox.steps
        # Once a task has returned, its `count` already includes the steps of all its loops.
        earlier = 0 if task.thread.is_done else task.steps_before - at.step
        is_in_loop = task.is_in_loop and not task.is_replaying
        return JobPosition("step", at.step, at.steps or None, at.label, earlier, beats, is_in_loop)


class _RunDefinition(LoopDefinition):
    """A `_LoopJob`, as the engine sees it."""

    calls_mpi = "from their own threads"

    def __init__(self, job: _LoopJob, build: Callable[[TaskId], object]) -> None:
        super().__init__(job._config, build)
        self._job, self.code, self.watched = job, job.code, WatchedTasks(job.made)

    def agree(self, communicator: Intracomm | None) -> None:
        assert self._job.private is not None
        if communicator is not None:
            together(communicator, partial(keep_differing, self._job.private, communicator))
        if (stored := self._job._stored) is not None:
            stored.evidence.watch_driver()
            self.config = stored.number.choose(partial(conclude, communicator))

    def compare(self, manifest: Manifest, summaries: Mapping[TaskId, Summary], conclude: Conclude) -> None:
        if self._job.provenance is not None:
            self._job.provenance.compare(summaries, conclude)

    def outputs(self, run: str, events: OutputEvents, *, is_over: bool) -> RankOutputs | None:
        return outputs_of(self.config, run, events, is_over=is_over)

    def is_replaying(self, task: TaskId) -> bool:
        return self._job.made[task].is_replaying

    def while_running(self) -> AbstractContextManager[None]:
        return hidden_from_children(keeps_environ=True)

    def locate(self, boundary: Epoch) -> str | None:
        """Describe the step that follows `boundary`. Return None for boundary 0, which precedes the function."""
        known = (task.positions.get(boundary) for _, task in sorted(self._job.made.items()))
        return next(filter(None, known), "the last saved step") if boundary else None


def _number_of_tasks(config: Config) -> int:
    """Return the default number of tasks: as many as the checkpoint has, or else one for each process.

    After a relaunch by ``taskgraph run``, which may have fewer processes, use the number of processes of the first
    attempt.

    Raises
    ------
    UsageError
        The launcher does not report the number of processes.
    CheckpointError
        The store cannot be read.
    """
    launched = detect(os.environ)
    try:
        if tasks := tasks_of_checkpoint(likely(config, of_any_command=False)):
            return tasks
    except TaskgraphError as error:
        if launched is None or launched.size == 1:
            raise
        # If only this rank raised, the others would wait for it forever. The job's startup reads the store again, and
        # an error there ends all ranks together.
        log.warning("the number of tasks in the checkpoint is unknown: %s", error)
    attempt = SupervisedAttempt.of(config.supervised)
    if attempt is not None and attempt.number:
        return attempt.first_ranks
    if launched is None:
        return 1
    if launched.size is None:
        raise UsageError(f"tasks=None: {launched.launcher} does not report the number of processes: pass tasks=")
    return launched.size


def run(
    function: Callable[..., Any],
    args: tuple[Any, ...] = (),
    tasks: int | None = None,
    name: str | None = None,
    **options: Any,
) -> Any:
    """Run a function as several tasks whose loops over ``comm.steps`` survive the death of processes.

    Each process calls this, as in ``mpirun -n N python driver.py``. Plain ``python driver.py`` runs all tasks in one
    process and gives the same result.

    Parameters
    ----------
    function
        Called once for each task, as ``function(comm, *args)``. `comm` has the methods of mpi4py's communicators. If it
        is a method, each task gets a copy of the object, and the original stays as it is.
    args
        The function's arguments. Each task gets its own copies, but read-only arrays are shared. A job continues
        its checkpoint only with the same arguments, apart from those that only set its number of steps.
    tasks
        Number of tasks to spread over the processes. When a process dies, its tasks move to others. The default is
        ``TASKGRAPH_NUM_TASKS`` if set, else the number in the checkpoint, else the number of processes.
    name
        Name of the job. The default is ``TASKGRAPH_NAME`` if set, else the function's name. With `checkpoint`, you must
        set either this argument or the variable.
    **options
        Options such as `backups`, `checkpoint` and `strict`. An option of another kind of program causes a warning.

    Returns
    -------
    object
        The result of task 0, on the process where task 0 ran. None on the others.

    Raises
    ------
    SystemExit
        The job failed. The reason was printed.
    UsageError
        `function` is not a function, does not take `args`, or an option is invalid; or the job knows of lost state.

    Examples
    --------
    >>> import taskgraph as tg
    >>> def count(comm, steps):
    ...     total = 0
    ...     for step in comm.steps(steps):
    ...         total += comm.allreduce(1)
    ...     return total
    >>> tg.run(count, args=(10,), tasks=4)
    40
    """
    if "num_tasks" in options:
        raise UsageError(f"num_tasks={options['num_tasks']}: in tg.run, use tasks= instead")
    with ExitStack() as stack:
        program = _load(stack, function, args)
        job = _configure(program, tasks, name, options)
        try:
            status = _start(stack, job, program)
        except Exception as error:
            hide_our_frames(error)
            raise
    if status:
        raise SystemExit(status)
    # A process may have built task 0 without ever running it, and then knows nothing about its loops.
    if 0 in job.made and job.made[0].has_begun and not any(task.has_looped for task in job.made.values()):
        program.reporter.report(
            f"{program.name} ended without a loop over comm.steps, so it was not protected: a failure or a time limit "
            "would have cost all its work. Write `for step in comm.steps(n)` instead of `range(n)`",
            may_raise=False,
        )
    return job.made[0].result if 0 in job.made else None


def _load(stack: ExitStack, function: Callable[..., Any], args: tuple[Any, ...]) -> Program:
    """Wrap the function in a `Program`, and patch the process for the job. Closing `stack` undoes the patches."""
    # Install our log handler before `Program` records the loggers, or each task would start without the handler.
    name_warnings()
    require_loops()
    stack.callback(patches.undo, When.RESTART, When.FAILURE, When.JOB)
    load_adapters()
    # Patch both functions before `Program` records the global variables. Otherwise, restoring a task's globals would
    # bring back the original functions.
    replace_register()
    replace_finalize()
    patches.note(When.JOB, "mpi4py.MPI.Finalize", restore_finalize)
    try:
        program = Program(function, args)
    except Unkeepable as error:
        raise UsageError(str(error)) from None
    stack.enter_context(program.process_wide.with_globals())
    return program


def _configure(program: Program, tasks: int | None, name: str | None, options: dict[str, Any]) -> _LoopJob:
    """Return the job for a program, given the other arguments of `run`."""
    name = from_environment("name", os.environ) if name is None else name
    tasks = from_environment("num_tasks", os.environ) if tasks is None else tasks
    job = _LoopJob(name or program.name, 1 if tasks is None else tasks, **options)
    if job._config.given_checkpoint is not None and name is None and job._config.check is None:
        raise UsageError("checkpoint= needs name= or TASKGRAPH_NAME: the next run finds the checkpoint by that name")
    # The number of tasks depends on options that may come from the environment, and only a constructed job has read
    # those. So the job is built a second time.
    if tasks is None or job._config.checkpoint is not None:
        job = _LoopJob(name or program.name, tasks or _number_of_tasks(job._config), **options)
    if job._config.checkpoint is not None and options.get("inputs") is None:
        job._config = replace(job._config, inputs=(ARGUMENTS, *program.inputs()))
    config = job._config
    if config.num_tasks > MOST_TASKS:
        raise UsageError(f"tasks={config.num_tasks} is out of bounds: 1 to {MOST_TASKS}")
    job._config = replace(config, protect_every=1)
    return job


def _start(stack: ExitStack, job: _LoopJob, program: Program) -> int:
    """Run the job, and return its exit status. Closing `stack` restores the process for the calling script."""

    def build(task_id: TaskId) -> LoopTask:
        task = job.made[task_id] = LoopTask(task_id, program, job._config)
        return task

    job._build = build
    job.private, program.reporter.is_strict = program.private, bool(job._config.strict)
    if job._config.checkpoint is not None or job._config.supervised is not None:
        of_script = random_state.digest_of_seeded(with_python=seeds.is_seeded())
        job.code = UserCode({"the function": program.function, **program.owner, **program.given}, seeds=of_script)
    if job._config.checkpoint is not None:
        job.provenance = program.provenance = Provenance(program.function, program.given.values(), job._config)
    for forget in (stop_recording, allow_files, allow_world, remove_temporary, seeds.watch):
        stack.callback(forget)
    seeds.stop_watching()
    stack.callback(random_state.restore, random_state.begin_job(seeds.is_seeded()))
    stack.enter_context(ExitHandlers(program.private, job.step_of))
    stack.callback(_end_tasks, job, program, holdings.take())
    watch_executors()
    program.standard_input.begin()
    program.libraries.begin()
    if detect(os.environ) is None:  # under a launcher, Ctrl-C reaches the launcher
        program.interrupt.pass_to(lambda: [task.thread for task in job.made.values()])
    try:
        return job.start()
    except InterruptHandled:
        for task in job.made.values():
            task.flush_logs()
        return 0


def _end_tasks(job: _LoopJob, program: Program, of_script: holdings.Holdings) -> None:
    """End the task threads, and choose the state that the calling script sees afterwards.

    The script gets the global variables of the first task that ran in this process. It also gets the objects that
    libraries hold for task 0, such as open figures. Where task 0 has none, it gets back its own from `of_script`.
    """
    for task in job.made.values():
        task.close()
    program.libraries.end()
    if begun := [task_id for task_id, task in job.made.items() if task.has_begun]:
        program.private.let_run(min(begun))
    of_task = job.made[0].holdings if 0 in job.made else {}
    holdings.switch_to(of_script | {name: one for name, one in of_task.items() if one})
