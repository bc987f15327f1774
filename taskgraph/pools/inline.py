"""A pool under plain ``python``: ``main`` and its calls run on the main thread, where a debugger can follow them.

``main`` is a greenlet that ends an epoch after each computed call, so that the engine can write checkpoints.
"""

from __future__ import annotations

import threading
import time
from bdb import BdbQuit
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any

from greenlet import getcurrent, greenlet

from taskgraph.ids import Epoch
from taskgraph.pools.calls import Submission
from taskgraph.pools.executor import PoolExecutor, complete
from taskgraph.pools.messages import CallOutcome
from taskgraph.pools.program import PoolProgram, call_main
from taskgraph.pools.records import RecordedResults
from taskgraph.pools.running import CallRunner, sequential_joblib
from taskgraph.pools.sources import ImportWatch, merge
from taskgraph.state import random_state
from taskgraph.tasks.context import Context
from taskgraph.tasks.task import Task

_SNAPSHOT_WAIT_S, _NAP_S = 10.0, 0.01


class InlineExecutor(PoolExecutor):
    """Computes each call when it is submitted. It still works on copies, to give the same results as on ranks."""

    def __init__(self, program: PoolProgram, records: RecordedResults) -> None:
        self._imports, self._runner = ImportWatch(), CallRunner(program.seed, program.initializer)
        super().__init__(program.salt)
        self._records, self._main, self._lock = records, getcurrent(), threading.RLock()

    def start(self, submissions: Sequence[Submission]) -> list[Future[Any]]:
        """Compute calls."""
        with self._lock:
            return [self._compute(submission) for submission in submissions]

    def _compute(self, submission: Submission) -> Future[Any]:
        call, name, classes = submission
        future = Future[Any]()
        self.submitted += 1
        if (recorded := self._records.answer(call.key)) is not None:
            complete(future, CallOutcome(call.key, "returned", recorded), name, classes)
            return future

        with random_state.preserved(), sequential_joblib():
            outcome = self._runner.run(call, self._imports.begin_call)
        if isinstance(original := self._runner.error, BdbQuit):
            raise original
        complete(future, outcome, name, classes)
        if original is not None and (error := future.exception()) is not None:  # for a post-mortem in the call's frames
            error.__traceback__, error.__cause__ = original.__traceback__, original.__cause__

        merge(self._records.sources, self._imports.news())
        if outcome.kind == "returned":
            self._records.add(call.key, outcome.value)
        if getcurrent() is self._main:
            self._main.parent.switch()
        return future


class InlineTask(Task):
    """The only task. It has the `result` of ``main`` afterwards."""

    def __init__(self, program: PoolProgram, records: RecordedResults, *, has_checkpoints: bool) -> None:
        self._program, self._records = program, records
        self._main = greenlet(self._run_main)
        self._executor: InlineExecutor | None = None
        self._failure: Exception | None = None
        self._patience_s = _SNAPSHOT_WAIT_S if has_checkpoints else 0.0
        self.result: Any = None

    @property
    def done(self) -> int:
        """The number of finished calls."""
        return 0 if self._executor is None else self._executor.submitted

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
        elif self._records.is_saved or self._patience_s <= 0:
            raise self._failure
        else:
            time.sleep(_NAP_S)
            self._patience_s -= _NAP_S

    def _run_main(self) -> None:
        self._records.begin()
        self._executor = InlineExecutor(self._program, self._records)
        self.result = call_main(self._program.main, self._executor, self._records.width, self._program.generators)
        self.ctx.shutdown()

    def close(self) -> None:
        """Unwind ``main`` if the job has stopped within it, so that joblib gets its own backend again."""
        if self._main:
            self._main.throw()
