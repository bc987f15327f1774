"""One task of a loop program. It runs the user's function in a thread of its own.

A snapshot is taken at each boundary. After a failure the function starts again from its beginning, and runs the code
before its loop, and between two loops, once more. There `comm` returns what it returned the first time, and sends
nothing.
"""

from __future__ import annotations

import linecache
import logging
import os
import sys
import threading
import time
import traceback
import types
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from contextvars import copy_context
from functools import partial
from itertools import dropwhile
from typing import Any, NoReturn, TypeVar

import numpy as np

from taskgraph import trace
from taskgraph._native.aligned import align_arrays
from taskgraph._native.mailbox import Mailbox
from taskgraph._native.steps import Count
from taskgraph.config import Config
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, Rank, TaskId
from taskgraph.loop.comm.communicator import Comm
from taskgraph.loop.comm.methods import StepRange
from taskgraph.loop.comm.missing import hint
from taskgraph.loop.logs import Logs, Piece
from taskgraph.loop.mark import Mark
from taskgraph.loop.process import settings
from taskgraph.loop.program import Program
from taskgraph.loop.provenance import Edit
from taskgraph.loop.sandbox.executors import wait_for_calls
from taskgraph.loop.sandbox.kept_files import keep_files, release_files
from taskgraph.loop.sandbox.recording import CONTENT, Recording, known_to, record_thread
from taskgraph.loop.sandbox.undone_files import allow_files, explain, hide_files, refuse_files
from taskgraph.loop.sandbox.world import forbid_world
from taskgraph.loop.scheduler import Scheduler, working_directory
from taskgraph.loop.state import holdings, random_state
from taskgraph.loop.state.packed import Large, Packed, Places
from taskgraph.loop.state.pickling import dumps, loads
from taskgraph.loop.steps import Steps
from taskgraph.loop.task_state import TaskState, from_snapshot, to_snapshot
from taskgraph.loop.trail import MOST_BYTES, Trail
from taskgraph.loop.transcript import Transcript
from taskgraph.loop.turns import Dropped, TurnThread
from taskgraph.program.context import Context
from taskgraph.program.framework import Framework, SavedParts
from taskgraph.program.task import Task
from taskgraph.protocol.quiescence import Quiescence

T = TypeVar("T")

MOST_KEPT = 256 << 20
"""If the last states of finished loops have more bytes, the user gets a warning."""
MOST_TRANSCRIPTS = 8
"""A task keeps its transcripts from so many boundaries. After the loss of a host it may return to an earlier one."""
MOST_POSITIONS = 1000
"""A task knows its steps at so many boundaries. The job goes on while a checkpoint is written."""

log = logging.getLogger(__name__)


class LoopTask(Task):
    """Runs one copy of the user's function.

    Parameters
    ----------
    program
        The user's function and its arguments.
    config
        The options `seed`, `rehearse` and `list_state` concern the task.

    Attributes
    ----------
    arguments
        The arguments of the program, if it writes checkpoints.
    waits_for_boundary
        Whether the task waits before a step for the boundary.
    count
        How far its current or last loop is. When the function has returned: the number of steps of all loops.
    mailbox
        The values that other tasks have sent to this one.
    random, holdings, streams
        The states of its generators of random numbers, what libraries hold for it, `sys.stdout` and `sys.stderr`, while
        another task runs.
    directory
        Its working directory, if it is not that of the process.
    positions
        The step that comes next at each of the last boundaries, for messages.
    """

    def __init__(self, task_id: TaskId, program: Program, config: Config) -> None:
        self.id = task_id
        self.arguments = program.arguments if config.checkpoint is not None else None
        self._program = program
        self._seed = config.seed
        self._rehearses, self._is_timed = bool(config.rehearse), config.check is None
        self._lists_state = bool(config.list_state) and task_id == 0
        self._has_warned = self._has_warned_of_state = False
        self._may_have_changed = False
        self._edit = Edit()
        self._then = TaskState(random_state.first(config.seed, task_id))
        if program.num_runs:  # a failure has undone all that the task has done
            program.restarted = program.restarted or time.time_ns()
        self._places = Places()
        self.positions: dict[Epoch, str] = {}
        self._epoch: Epoch = -1
        self._transcripts = program.transcripts.setdefault(task_id, {})
        self._start_again()  # here, as the progress display may read `thread` and `count` before `init` runs

    def __reduce__(self) -> NoReturn:
        raise TypeError("comm, its requests and its files belong to one task: leave them out, as by __getstate__")

    def _start_again(self) -> None:
        """Start the function again from the last snapshot."""
        then = self._then
        self._program.private.start_again(self.id)
        self._settings = settings.for_new_thread(self._program.private.thread_locals)
        self.thread = TurnThread(partial(copy_context().run, self._run), f"taskgraph-task-{self.id}")
        self.thread.is_done = then.has_returned
        self.result = then.result
        self._keeps_result = True
        self.random = then.first_random
        self.holdings = {name: one.copy() for name, one in self._program.process_wide.holdings.items()}
        self.streams = sys.stdout, sys.stderr
        self.directory: str | None = None
        self.count = Count(*then.position)
        self._first_step, self._earlier_steps = 0, then.earlier_steps
        self.waits_for_boundary = False
        self.mailbox = Mailbox(self.id, self)
        self._starts_live = self._may_have_changed and self._edit.starts_live and then.next_step is not None
        if then.mailbox is not None and not self._starts_live:
            self.mailbox.restore(then.mailbox, then.balance)
        self._origin = dict(then.origin)
        self._at_end = then.at_end
        self.mailbox.steps, self._steps_before_loop = then.steps
        self._trail = Trail(() if self._starts_live else then.received, then.marks)
        self._answers = Recording(then.answers or known_to(self.id, self._program.answers))
        for path in self._edit.files if self._may_have_changed else ():
            self._answers.forget(CONTENT + path)
        self._refusal: UsageError | None = None
        self._failure: UsageError | None = None
        self._taken: Packed | None = None
        self._replays = then.next_step is not None
        self._again = deque(then.received if self._replays else ())
        self._is_within_call = self._is_before_step = False
        self._transcript: Transcript | None = None
        self._begun = 0
        self._restarted = self._program.restarted
        self._logs = Logs(dict(then.logs))

    @property
    def has_begun(self) -> bool:
        """Whether this process runs the task, or is about to run it from a snapshot."""
        return bool(self.thread.ident) or self.thread.is_done or self._then.next_step is not None

    @property
    def has_looped(self) -> bool:
        """Whether this task has begun a loop over ``comm.steps``, or the job has had a boundary."""
        return self._begun > 0 or self._epoch > 0

    @property
    def steps_before(self) -> int:
        """The number of steps before the current one, in all loops, without loops within others."""
        return self._earlier_steps + self.count.step - self._first_step

    @property
    def innermost(self) -> Steps | None:
        """The innermost loop that runs."""
        return self._trail.steps

    @property
    def is_in_loop(self) -> bool:
        """Whether the task runs a loop over ``comm.steps``."""
        return self.innermost is not None

    def _run(self) -> None:
        allow_files(threading.get_ident())
        if self._restarted:
            self._program.standard_input.refuse()
        if self._restarted and not self._may_have_changed:
            hide_files(threading.get_ident(), self._then.time or self._program.began, self._restarted)
            if not self._replays:  # no snapshot says what it has found
                refuse_files(threading.get_ident())
                keep_files(threading.get_ident(), only_reads=True)
        record_thread(threading.get_ident(), self._answers)
        self._program.answers[self.id] = self._answers
        self._program.num_runs += 1
        self._program.restarted = 0
        for set_ in self._settings:
            set_()
        self._program.process_wide.begin_thread()
        align_arrays(with_zeros=True)
        random_state.seed_thread(self._then.first_random, self.id)
        if self._replays:
            keep_files(threading.get_ident())
        else:
            self._begin_transcript(0)
        try:
            self.result = self._call()
            if self._replays:
                raise UsageError(_ENDED.format(self.id))
            if self._failure is not None:
                raise self._failure
            self._keeps_result = self._can_keep_result()
            self._count_last_loop()
            self.count = Count(self._earlier_steps, self._earlier_steps)
        except Dropped:
            raise
        except BaseException as error:
            self._logs.give_up()
            error.add_note(", ".join(filter(None, [f"in task {self.id}", str(self.count)])))
            if note := hint(error) or explain(error):
                error.add_note(note)
            raise
        finally:
            release_files(threading.get_ident())
        self._register_logs()

    def _call(self) -> object:
        """Call the function of the program, and return its result."""
        forbid_world(threading.get_ident())
        self._program.start_method.restore()
        if self._then.modules and self._then.imported is None:
            self._program.late_imports.repeats_names = False
        self._program.late_imports.begin(self.id, self._then.modules, Comm)
        for name in self._then.loggers:
            logging.getLogger(name)
        comm = Comm(self, range(self._num_tasks), self.id)
        comm.rng = np.random.default_rng(np.random.SeedSequence(self._seed, spawn_key=(self.id,)))
        try:
            return self._program.run(comm)
        except SystemExit as ended:
            if ended.code:
                raise
            return None  # as under MPI, a task may end early, and the others go on

    def _can_keep_result(self) -> bool:
        try:
            dumps(self.result)
        except Exception as error:
            log.warning(
                "the result of task %d is lost if this process dies, as it cannot be copied: %s", self.id, error
            )
            return False
        return True

    # ---- for the engine ----

    def init(self, framework: Framework) -> None:
        """Declare the state."""
        self._num_tasks = framework.num_tasks
        framework.parts = SavedParts(self._save, self._load)

    def set_epoch(self, ctx: Context, epoch: Epoch) -> None:
        """Take part in the next epoch, from boundary to boundary. The last task of each rank runs all of them."""
        if epoch and self._rehearses:
            parts = [bytearray(part.tobytes("A") if isinstance(part, np.ndarray) else part) for part in self._save()]
            self._load(parts, False)
        self._ctx, self._epoch = ctx, epoch
        self._note_position(epoch)
        self._scheduler = ctx.messenger.shared(Scheduler)
        self._scheduler.is_always_due, self._scheduler.is_timed = self._rehearses, self._is_timed
        self._scheduler.interrupt = self._program.interrupt
        self._scheduler.join(self, epoch)
        if self.id in ctx.messenger.last_tasks:
            ctx.compose(self._run_rank)

    def _note_position(self, boundary: Epoch) -> None:
        self.positions[boundary] = "" if self.thread.is_done else str(self.count)
        if len(self.positions) > MOST_POSITIONS:
            del self.positions[next(iter(self.positions))]

    def _run_rank(self, ins: object, outs: object) -> None:
        if self._scheduler.run() is Quiescence.END:
            self._ctx.shutdown()

    def steps_of_rank(self) -> int:
        """Return a number that changes whenever a task of the rank begins a step."""
        return sum(task.mailbox.steps for task in self._scheduler.tasks)

    def describe_rank(self, running: TaskId | None) -> str:
        """Return the lines that a task executes, or else one line that says what the tasks of the rank wait for."""
        tasks = [task for task in self._scheduler.tasks if not task.thread.is_done]
        for task in tasks:
            if task.id == running and task.mailbox.has_news:
                return f"task {task.id} {task.computes()}"
        waiting = [f"task {task.id} {task.waits_for()}" for task in tasks if not task.mailbox.has_news]
        more = f"; {len(waiting) - 1} more of its tasks wait" if len(waiting) > 1 else ""
        return waiting[0] + more if waiting else "its tasks wait for other ranks"

    def _save(self) -> list[Large]:
        if not self.thread.ident and not self.thread.is_done:  # the function has not started again yet
            return to_snapshot(self._then._replace(is_from_file=self._may_have_changed, edit=self._edit), self._places)
        self._note_position(self._epoch + 1)
        if self.thread.is_done:
            self._trail = Trail((), ())  # nobody needs to find the way again
        steps, next_step = self._trail.steps, None
        if steps is not None:
            assert self._taken is not None
            next_step = steps.mark(self._taken, self.random)
            if self._trail.is_recorded:
                self._trail.set_mark(next_step.frozen())
        now = self._state(next_step, self._trail.marks)._replace(
            has_returned=self.thread.is_done,
            result=self.result if self._keeps_result else None,
            at_end=self._at_end if self.thread.is_done else None,
        )
        if self.waits_for_boundary and not (self._transcript is not None and self._transcript.has_more):
            self._begin_transcript(now.time)
        return to_snapshot(now, self._places)

    def _state(self, next_step: Mark | None, marks: Sequence[Mark]) -> TaskState:
        """Return the state of the task in its loop."""
        provenance = self._program.provenance
        return TaskState(
            first_random=self._then.first_random,
            mailbox=self.mailbox.state,
            balance=self.mailbox.balance,
            received=tuple(self._trail.received),
            marks=tuple(marks),
            next_step=next_step,
            position=(self.count.step, self.count.steps, self.count.label),
            logs=tuple(self._logs.sizes.items()),
            directory=self.directory,
            # A restarted task begins its loop with this step, and does not count it.
            steps=(self.mailbox.steps + self.waits_for_boundary, self._steps_before_loop),
            earlier_steps=self._earlier_steps,
            modules=tuple(self._program.late_imports.names),
            imported=self._program.late_imports.imported_by(self.id),
            libraries=self._program.libraries.loaded,
            answers=self._answers.to_save(),
            loggers=tuple(self._program.process_wide.new_loggers),
            time=time.time_ns(),
            origin=self._origin | ({} if provenance is None else {"written": provenance.written()}),
        )

    def _note_end(self, mark: Mark) -> None:
        """Keep the state at the end of a loop, as if more steps came. A later run may give it more."""
        _, _, numbered, communicators = self.mailbox.state
        self._register_logs()
        in_flight = self.mailbox.in_flight if self.count.step == self.count.steps else None
        state = self._state(mark._replace(step=self.count.step), self._trail.marks[:-1])
        self._at_end = state._replace(
            mailbox=([], [], numbered, communicators),
            balance=in_flight or 0,
            steps=(self.mailbox.steps + 1, self._steps_before_loop),
            answers={question: list(answers) for question, answers in state.answers.items()},
            directory=None if working_directory() == self._scheduler.directory else working_directory(),
            origin={**state.origin, "in_flight_at_end": in_flight},
        )

    def _load(self, parts: Sequence[bytearray], from_file: bool) -> None:
        self._program.restarted = self._program.restarted or time.time_ns()
        for steps in self._trail.all_steps:
            self._program.lost = self._program.lost or steps.change_outside()
        if self._program.lost is not None:
            raise UsageError(f"a task cannot run again in this process after a failure: {self._program.lost}")
        self._then = from_snapshot(parts)
        self._edit = self._then.edit or Edit()
        if from_file and self._program.provenance is not None:
            self._edit = self._program.provenance.edit_of(self.id, self._then.time)
        if from_file and self._edit.is_extended and self._then.at_end is not None:
            self._then = self._then.at_end
        self._may_have_changed = from_file or self._then.is_from_file
        self.take_variables()  # its loggers are among them
        self._end_transcript()
        for one in self._program.settings:
            one.restore()
        self.close()
        self._start_again()

    def _begin_transcript(self, boundary: int) -> None:
        """Note what the task does from a boundary on, given by its time. Compare it if the task has been there."""
        self._transcript = self._transcripts.setdefault(boundary, Transcript())
        self._transcript.rewind()
        if len(self._transcripts) > MOST_TRANSCRIPTS:
            del self._transcripts[next(iter(self._transcripts))]

    def _end_transcript(self) -> None:
        """Add the variables to the transcript of the steps that run again, if the task has stopped before a step."""
        steps, transcript = self.innermost, self._transcripts.get(self._then.time)
        if self._is_before_step and steps is not None and transcript is not None and transcript is self._transcript:
            transcript.stop_before_step(partial(self.thread.call, steps.checksums))

    def close(self) -> None:
        """End the function where it is, and ignore its result."""
        for steps in self._trail.all_steps:
            steps.abandon()
        self._logs.drop()
        self.mailbox.is_live = False
        streams = sys.stdout, sys.stderr
        ident = self.thread.ident
        keep_files(ident)  # the steps that run again may need them
        self.thread.drop()
        release_files(ident)
        sys.stdout, sys.stderr = streams  # the program may have put back older ones at its end

    def flush_logs(self) -> None:
        """Write all that the task has written to its files, although the job ends without a commit."""
        self._logs.give_up()

    def became_primary(self) -> None:
        """Note that another process has run this task."""
        self._logs.is_successor = True

    def commit_log(self, piece: Piece) -> None:
        """Write a piece of a file. It can no longer be undone."""
        self._logs.commit(piece)

    # ---- for the scheduler ----

    def take_variables(self) -> None:
        """Let the variables outside of the function have the values of this task."""
        if self._program.private.runs != self.id:
            wait_for_calls()  # they use the variables of the other task
        self._program.private.let_run(self.id)

    def take_state(self) -> bool:
        """Take the state for the boundary, in the thread of the task. Return False if the task cannot stop here.

        Raises
        ------
        UsageError
            The state cannot be kept, and this is the first boundary of the loop. Or the tasks share a part of it.
        """
        assert self._trail.steps is not None
        for stream in (sys.stdout, sys.stderr):  # what was printed so far is not printed again
            with suppress(Exception):
                stream.flush()
        self._program.warn_of_threads()
        state = self._program.lost or self._trail.steps.take_at_boundary()
        if isinstance(state, UsageError):
            if not self._has_warned_of_state:
                price = "end the job" if self._program.lost else "cost all steps since then"
                log.warning(
                    "task %d cannot be saved from step %d on, and a failure would %s: %s",
                    self.id, self.count.step, price, state,
                )  # fmt: skip
            self._has_warned_of_state = True
            return False
        self._taken = state
        self._has_warned_of_state = False
        self._register_logs()
        return True

    def take_state_at_start(self) -> bool:
        """Take the state for the boundary while the task waits. Return False if it has done anything in its step.

        The scheduler calls this in its own thread.
        """
        steps, frame = self._trail.steps, self._frame()
        may_stop = self._trail.may_stop and self._program.lost is None
        if steps is None or frame is None or not may_stop or not steps.begins_with_receive(frame):
            return False
        try:
            with self._its_variables():
                self._taken = self.thread.call(steps.take_within_step)
        except UsageError:  # `take_state` says why, when the task stops before a step
            return False
        self._register_logs()
        return True

    @contextmanager
    def _its_variables(self) -> Iterator[None]:
        """Let the process have the global variables and figures of this task, while another one may have a pause."""
        other = self._program.private.runs
        if other == self.id:
            yield
            return
        of_other = holdings.take()
        self.take_variables()
        holdings.switch_to(self.holdings)
        try:
            yield
        finally:
            holdings.switch_to(of_other)
            if other is not None:
                self._program.private.let_run(other)

    def _register_logs(self) -> None:
        """Register what the program has written to files. It is part of the snapshot, and of the files afterwards."""
        for piece in self._logs.take_new():
            self._ctx.on_commit(self.commit_log, piece)

    def count_from_loop(self) -> None:
        """Let the count of the steps begin at the start of the current loop."""
        self.mailbox.steps -= self._steps_before_loop
        self._steps_before_loop = 0

    def waits_for(self) -> str:
        """Say what the task waits for, in which line and step, and with which call."""
        awaited = dict.fromkeys(
            ("any task" if source < 0 else f"task {source}") + ("" if tag < 0 else f" with tag {tag}")
            for source, tag in self.mailbox.awaits
        )
        said = f"waits for {' or '.join(awaited)}"
        return said + self._where()

    def _where(self) -> str:
        """Say in which line and step the task is, as the end of a sentence."""
        frame = self._frame()
        if frame is None:
            return ""
        path, step = frame.f_code.co_filename, f" in {self.count}" if self.is_in_loop else ""
        line = linecache.getline(path, frame.f_lineno).strip()
        return f" in line {frame.f_lineno} of {os.path.basename(path)}{step}" + (line and f", at `{line}`")

    def computes(self) -> str:
        """Say in which step the task computes, with its stack from the function of the program on."""
        frame, top = self._frame(), self._program.function.__code__
        stack = [] if frame is None else list(traceback.walk_stack(frame))[::-1]
        own = traceback.StackSummary.extract(dropwhile(lambda one: one[0].f_code is not top, stack))
        where = f"in {self.count}" if self.is_in_loop else "outside of its loops"
        return f"computes {where}\n{''.join(own.format())}".rstrip()

    def _frame(self) -> types.FrameType | None:
        """Return the frame of the user's code that the task executes."""
        frame = sys._current_frames().get(self.thread.ident)
        while frame is not None and frame.f_globals.get("__name__", "").startswith("taskgraph."):
            frame = frame.f_back
        return frame

    # ---- for the mailbox, in the thread of the task ----

    def wait(self) -> None:
        """Run other tasks, or wait for messages, until the awaited value may have arrived."""
        self._scheduler.wait(self)

    def look(self) -> None:
        """Receive messages without waiting, and let other tasks run."""
        self._scheduler.look(self)

    def before_send(self, destination: TaskId) -> None:
        """Wait while a task shall get no more values."""
        self._scheduler.before_send(self, destination)

    def interrupted(self, error: BaseException) -> None:
        """Raise an error of the transport where the rank runs its tasks. This task is thrown away."""
        self.thread.pause(error)

    # ---- for `comm`, in the thread of the task ----

    @property
    def ranks(self) -> Sequence[Rank]:
        """The rank that runs each task of the job."""
        return self._ctx.messenger.ranks

    @property
    def hosts(self) -> Sequence[int]:
        """The number of the host of each task of the job."""
        return self._ctx.messenger.hosts

    def sends(self, value: object) -> bool:
        """Note a value that the task gives to others. Return False if it has done so before it was restarted."""
        self.thread.check()
        self._transcribe(Transcript.send, value)
        return not self._replays or self._starts_live

    def once(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function that receives values. After a restart, return what it returned the first time."""
        self.thread.check()
        if self._replays and not self._starts_live:
            if not self._again:
                raise UsageError(_OTHERWISE.format(self.id, "more"))
            return loads(self._again.popleft())  # type: ignore[no-any-return]
        if self._is_within_call:
            return function(*arguments)
        self._is_within_call = True
        try:
            found = function(*arguments)
        finally:
            self._is_within_call = False
        if self._trail.is_recorded:
            self._trail.add(dumps(found))
        self._transcribe(Transcript.receive, found)
        return found

    @property
    def _is_transcribed(self) -> bool:
        return self._transcript is not None and self._transcript.is_open

    def _transcribe(self, event: Callable[[Transcript, T], str | None], value: T) -> None:
        """Add an event to the transcript, if that is open. Warn if the task has done something else the first time.

        The messages within a call do not count, because they depend on where the tasks run.
        """
        if self._transcript is None or not self._transcript.is_open or self._is_within_call:
            return
        began = time.monotonic()
        if difference := event(self._transcript, value):
            self._program.warn_of_difference(f"task {self.id} {difference}{self._where()}")
        if not self._is_transcribed:
            self._adapt()
        self._scheduler.add_cost(time.monotonic() - began)

    # ---- for its loops ----

    def begin_steps(self, steps: StepRange, frame: types.FrameType) -> Steps:
        """Return the iterator of a loop in this frame."""
        count = Count(steps.start, steps.stop, steps.label)
        return Steps(self, steps.name, count, frame, self._program)

    def begin_loop(self, steps: Steps, state: Packed) -> int | None:
        """Enter a loop with a state. Return its first step, or None if the loop is over already."""
        if self._refusal is not None:  # this loop needs the state at the end of the one before
            raise self._refusal
        place, self._begun = self._begun, self._begun + 1
        if place == 0:
            self._look_at_data_outside(steps.data_outside)
            self._end_start(steps)
        if self._trail.steps is None:
            self._at_end = None
        if self._replays and place < len(self._trail.marks):
            mark = self._trail.marks[place]
            self._restore(steps, mark)
            if self._may_have_changed:  # the next restart shall find what fits the program as it is now
                now = mark._replace(state=steps.take().frozen(), start=steps.start, steps=steps.count.steps)
                self._trail.marks[place] = now
            if mark.step is not None:
                if self._trail.steps is None:
                    self.count, self._first_step = steps.count, steps.first
                self._trail.enter_again(steps, place, len(self._trail.received) - len(self._again))
            return mark.step
        mark = steps.mark(state, random_state.take())
        if self._replays:
            if self._again:
                raise UsageError(_OTHERWISE.format(self.id, "fewer"))
            assert self._then.next_step is not None
            mark = self._then.next_step
            self._restore(steps, mark)
            if self._then.directory is not None:
                os.chdir(self._then.directory)
            self._program.late_imports.restore(self.id, self._then.imported or ())
            self._replays = False
            self._begin_transcript(self._then.time)
            release_files(threading.get_ident())
            if not self._may_have_changed:
                refuse_files(threading.get_ident())
        elif self._trail.steps is None:
            release_files(threading.get_ident())
            self._steps_before_loop = self.mailbox.steps
            self._count_last_loop()
        if self._trail.steps is None:
            self.count, self._first_step = steps.count, steps.first
        else:
            self._trail.steps.ask_only(None)
        is_small = state.nbytes <= MOST_BYTES
        self._trail.begin(steps, mark.frozen() if steps.may_be_left or is_small else None)
        self._adapt()
        return mark.step

    def _end_start(self, steps: Steps) -> None:
        """Note where the first loop comes from. If the task has communicated anew, go on with what it had received."""
        provenance, then = self._program.provenance, self._then
        if provenance is None or (self._replays and not self._may_have_changed):
            return
        is_replayed = self._replays and not self._starts_live
        in_flight = then.origin.get("in_flight_at_start") if is_replayed else self.mailbox.in_flight
        received = len(self._trail.received) - (len(self._again) if is_replayed else 0)
        self._origin = provenance.describe(self._answers.files)
        self._origin |= {"paths": steps.paths, "in_flight_at_start": in_flight, "received": received}
        if is_replayed and received and self._edit.is_edited:
            self._program.warn_of_old_messages()
        if self._starts_live:
            self._starts_live = False
            self._again = deque(then.received[then.origin["received"] :])
            self._trail.received += self._again
            self.mailbox.restore(then.mailbox, then.balance)

    def _look_at_data_outside(self, data: Mapping[str, int]) -> None:
        """Raise `UsageError` if arrays at module level are not the same at each start of the first loop.

        Then the code before the loop changes them, and does so again after a failure.
        """
        before = self._program.data_outside
        for path in before.keys() & data.keys():
            if before[path] != data[path]:
                raise UsageError(
                    f"{path} is changed by the code before the loop, which runs again after a failure, and for each "
                    "task of this process: change a copy, or change it before tg.run"
                )
        self._program.data_outside = {**before, **data}

    def _count_last_loop(self) -> None:
        """Add the steps of the loop that has ended. If it was left early, its last step has begun."""
        was_left = self.count.step != self.count.steps
        self._earlier_steps = self.steps_before + was_left

    def _adapt(self) -> None:
        """Adapt to the innermost loop: the mailbox receives values by itself, unless they are noted or replayed.

        New memory is zeroed outside of loops. Arrays that a loop has made are always stored.
        """
        self._answers.is_asked = not self.is_in_loop
        self.mailbox.is_live = not (self._replays or self._trail.is_recorded or self._is_transcribed)
        align_arrays(with_zeros=not self.is_in_loop)

    def _restore(self, steps: Steps, mark: Mark) -> None:
        self._program.libraries.load(self._then.libraries)
        if self._may_have_changed:
            _check_program(steps, mark)
        else:
            steps.count.steps = mark.steps
        try:
            changes = steps.restore(mark, self._edit if self._may_have_changed else None)
        except UsageError as error:
            raise UsageError(f"{error}{_CHANGED if self._may_have_changed else ''}") from None
        if self.id in self._edit.listing:
            self._program.list_changes(self.id, changes)
        random_state.restore(mark.random)

    def at_step(self) -> None:
        """Wait before a step, if a boundary is due."""
        self.thread.check()
        if self._replays:
            return
        steps = self._trail.steps
        assert steps is not None
        if self._lists_state and steps.count.step == steps.first + 1:
            print(steps.listing(), file=sys.stderr)
        if self._trail.needs_mark():
            now = steps.take().frozen()
            self._trail.set_mark(steps.mark(now, random_state.take()))
            self._refusal = None  # it concerned a loop within this one
        self._transcribe(Transcript.step, steps.checksums)
        if self._trail.may_stop:
            self._is_before_step = True
            try:
                self._scheduler.before_step(self)
            finally:
                self._is_before_step = False
            self._taken = None
            steps.ask_only(self.mailbox if trace.hook is None else None)
        self._adapt()

    def end_loop(self, steps: Steps, state: Packed | UsageError) -> None:
        """Go on after the last step, with the state as it is now, or the reason why that cannot be kept."""
        if self._replays:
            self._refusal = UsageError(_OTHERWISE.format(self.id, "more"))
            return
        if isinstance(state, UsageError):
            self._refusal, state = state, Packed()
        mark = steps.mark(state, random_state.take(), is_over=True)
        self._trail.end(mark)
        if state.table:
            self._note_end(mark)
        self._adapt()
        if not self._has_warned and len(self._trail.marks) > 3 and self._trail.size > MOST_KEPT:
            self._has_warned = True
            log.warning(
                "task %d has finished %d loops over comm.steps, and keeps the last state of each, %d MB so far: if "
                "they lie in a loop over range, use comm.steps there too",
                self.id,
                len(self._trail.marks),
                self._trail.size >> 20,
            )

    def leave_loop(self) -> None:
        """Go on elsewhere than after the last step."""
        self._trail.leave()
        self._adapt()

    @property
    def is_alone(self) -> bool:
        """Whether no other task runs in this process."""
        return len(self._scheduler.tasks) == 1

    def forbid_restart(self, error: UsageError) -> None:
        """Go on, but save no state any more. If this process has to restart a task, end the job with this error."""
        self._program.lost = error

    def fail(self, error: UsageError) -> None:
        """Raise an error when the function returns."""
        self._failure = error

    def on_commit(
        self, function: Callable[..., object], arguments: tuple[Any, ...], keywords: Mapping[str, Any]
    ) -> None:
        """Call a function when the current step can no longer be undone, unless this was asked for before a restart."""
        self.thread.check()
        if not self._replays:
            self._ctx.on_commit(function, *arguments, **keywords)

    def open_log(self, path: str, *, append: bool) -> None:
        """Begin to write a file, or a file anew."""
        self.thread.check()
        if not self._replays:
            self._logs.open(path, append=append)

    def write_log(self, path: str, data: bytes) -> None:
        """Append to a file."""
        self.thread.check()
        if not self._replays:
            self._logs.write(path, data)

    def tell_log(self, path: str) -> int:
        """Return the size that a file will have. A restarted function gets what it got the first time."""
        return self.once(self._logs.tell, path)

    def close_log(self, path: str) -> None:
        """Close a file. The end of the function has done so already, if a handler of `atexit` calls this."""
        if self.thread.is_done:
            return
        self.thread.check()
        if not self._replays:
            self._logs.close(path)


def _check_program(steps: Steps, mark: Mark) -> None:
    """Compare a loop with the one in a checkpoint. An unfinished loop may now have more steps.

    Raises
    ------
    UsageError
        The program has changed, and cannot go on from this checkpoint.
    """
    now, step = steps.count.steps, mark.step
    if steps.name != mark.loop:
        raise UsageError(f"the program is at {steps.name}, and the checkpoint at {mark.loop}{_CHANGED}")
    if now != mark.steps and (step is None or (now is not None and now < step)):
        at = "over" if step is None else f"at step {step}"
        raise UsageError(f"{steps.name} has {now} steps, and was {at} in the checkpoint, with {mark.steps}{_CHANGED}")


_CHANGED = "; if the program has changed since the checkpoint was written, start it afresh with resume='never'"
_ENDED = (
    "task {} has ended before it reached the loop in which it was: the code before a loop runs again after a failure, "
    "and must do the same, although files that the loop has written exist now"
)
_OTHERWISE = (
    "task {} received {} values before its loop than the first time: the code before a loop runs again after a "
    "failure, and must make the same calls of comm"
)
