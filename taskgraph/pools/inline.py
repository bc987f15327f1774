"""A pool under plain ``python``: ``main`` and its calls run on the main thread, where a debugger can follow them.

``main`` is a greenlet that ends an epoch after each computed call, so that the engine can write checkpoints.
"""

from __future__ import annotations

import threading
import time
from bdb import BdbQuit
from collections.abc import Sequence
from contextvars import copy_context
from typing import Any

from greenlet import getcurrent, greenlet

from taskgraph.core.tasks.context import Context
from taskgraph.core.tasks.task import Task
from taskgraph.ids import Epoch
from taskgraph.pools.bookkeeper import Bookkeeper
from taskgraph.pools.calls import Submission
from taskgraph.pools.executor import PoolExecutor
from taskgraph.pools.futures import CallFuture
from taskgraph.pools.messages import CallOutcome, PackedCall
from taskgraph.pools.program import PoolProgram, call_main
from taskgraph.pools.running import CallRunner, failures_behind, sequential_joblib
from taskgraph.pools.sources import ImportWatch
from taskgraph.state.objects import random_state

_SNAPSHOT_WAIT_S, _NAP_S = 10.0, 0.01


class InlineExecutor(PoolExecutor):
    """Computes each call when it is submitted. It still works on copies, to give the same results as on ranks."""

    def __init__(self, program: PoolProgram, books: Bookkeeper) -> None:
        setup = books.begin()
        with sequential_joblib():
            self._imports, self._runner = (
                ImportWatch(),
                CallRunner(setup.seeds.job, program.initializer, is_stored=program.is_stored),
            )
        super().__init__(setup, baseline=self._runner.baseline)
        self._books, self._main, self._lock = books, getcurrent(), threading.RLock()

    def _start(self, submissions: Sequence[Submission]) -> list[CallFuture]:
        """Compute calls."""
        with self._lock:
            return [self._compute(submission) for submission in submissions]

    def _compute(self, submission: Submission) -> CallFuture:
        call, future = submission.call, CallFuture(self, submission.call.key)
        self._books.note_submission(self._announce([submission], [call]))
        if (recorded := self._books.answer(call)) is not None:
            self._complete(future, recorded, submission)
            return future

        self._books.note_start(call.key)
        outcome = self._run(call)
        if isinstance(original := self._runner.error, BdbQuit):
            raise original
        self._complete(future, outcome, submission)
        if original is not None and (error := future._peek()) is not None:  # for a post-mortem in the call's frames
            error.__context__ = error.__cause__  # a traceback does not show it, but `failures_behind` finds it
            error.__traceback__, error.__cause__ = original.__traceback__, original.__cause__

        self._books.note_sources(self._imports.news().items())
        self._books.note_outcome(outcome)
        if getcurrent() is self._main:
            self._main.parent.switch()
        return future

    def _run(self, call: PackedCall) -> CallOutcome:
        of_main = self._runner.baseline.changes()
        try:
            with random_state.preserved(), sequential_joblib():
                return self._runner.run(call, self._imports.begin_call)
        finally:
            self._runner.baseline.apply(of_main)


class InlineTask(Task):
    """The only task. It has the `result` of ``main`` afterwards."""

    def __init__(self, program: PoolProgram, books: Bookkeeper, *, has_checkpoints: bool) -> None:
        self._program, self._books = program, books
        self._main = greenlet(self._run_main)
        self._main.gr_context = copy_context()  # it has the script's settings of NumPy and `decimal`
        self._executor: InlineExecutor | None = None
        self._failure: Exception | None = None
        self._patience_s = _SNAPSHOT_WAIT_S if has_checkpoints else 0.0
        self.result: Any = None

    @property
    def done(self) -> int:
        """The number of finished calls."""
        return 0 if self._executor is None else self._executor._submitted

    def set_epoch(self, ctx: Context, epoch: Epoch) -> None:
        """Let ``main`` run until it has computed a call."""
        ctx.compose(self._resume)

    def _resume(self, ins: object, outs: object) -> None:
        # An error saves only the last snapshot, which should have every result that main has seen.
        if self._failure is None:
            try:
                self._main.switch()
            except Exception as error:
                self._failure = error
                self._books.forget_failures(failures_behind(error))
        elif self._books.records.is_saved or self._patience_s <= 0:
            raise self._failure
        else:
            time.sleep(_NAP_S)
            self._patience_s -= _NAP_S

    def _run_main(self) -> None:
        self._executor = InlineExecutor(self._program, self._books)
        generators = random_state.first(self._executor._setup.seeds.job, 0)
        self.result = call_main(self._program.main, self._executor, generators)
        self.ctx.shutdown()

    def close(self) -> None:
        """Unwind ``main`` if the job has stopped within it, so that joblib gets its own backend again."""
        if self._main:
            self._main.throw()
