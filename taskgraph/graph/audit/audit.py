"""Build the tasks of a graph, and look at them between epochs for what their snapshots cannot cover.

A snapshot makes sure that nothing outside the tasks has changed. The audit does the same after the first epoch and
after the last, which covers jobs without snapshots too. It also watches files, calls of MPI and replicated state. Each
rank looks at its own tasks, and waits for no other rank.
"""

from __future__ import annotations

import math
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from taskgraph.core.definition import Board, UserCode
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.system.once import shared_logger
from taskgraph.core.tasks.processor import refuse_if_suspending
from taskgraph.errors import UsageError
from taskgraph.graph.attributes.process import ProcessState
from taskgraph.graph.audit.disk_arrays import FilesOfTask, refuse_emptied_arrays
from taskgraph.graph.audit.driver_data import DriverData
from taskgraph.graph.audit.late_reads import LateReads
from taskgraph.graph.audit.mpi_calls import MpiCalls
from taskgraph.graph.imports import around_imports
from taskgraph.graph.replicated import ReplicatedObject, replicated_of
from taskgraph.ids import Epoch, TaskId
from taskgraph.state.registry import makers
from taskgraph.state.registry.adapter import full_name, load_adapters
from taskgraph.state.registry.gaps import Gap, GapReporter

if TYPE_CHECKING:
    from taskgraph.config import Config

log = shared_logger(__name__)

FIRST_EPOCHS = 3
"""The number of epochs after the first one that are watched regardless of the cost."""
FIRST_TASKS = 16
"""The number of tasks of each class whose files and calls of ``on_commit`` are watched."""
TIME_SHARE = 0.002
"""The fraction of the run time that later looks may take."""


def next_look(epochs: int, running_s: float, cost_s: float) -> int:
    """Return the epoch count at which to look again, given that `epochs` took `running_s` and a look took `cost_s`.

    The count grows by at least half each time. Doubling it would miss what a task does only in every other epoch.
    """
    affordable = cost_s / TIME_SHARE * epochs / max(running_s, 1e-9)
    return epochs + max(epochs // 2, math.ceil(affordable), 1)


class GraphAudit:
    """The `Audit` of a graph, on one rank.

    Parameters
    ----------
    build
        Takes the id of a task, the function that builds it, and whether the job has begun.
    variables
        The global variables of the program.
    code
        The objects from which the tasks' code can be reached.
    """

    reasons: tuple[str, ...] = ()
    doubts: tuple[str, ...] = ()

    def __init__(
        self,
        config: Config,
        process: ProcessState,
        build: Callable[[TaskId, Callable[[], Replica], bool], Replica],
        variables: Mapping[str, object],
        board: Board | None,
        code: UserCode,
    ) -> None:
        self._process, self._build, self._board, self._code = process, build, board, code
        self._mpi_calls = MpiCalls(self._on_finding)
        self._reporter = GapReporter(is_strict=bool(config.strict))
        self._epochs, self._is_done, self._has_restored = config.epochs, False, bool(config.rehearse)
        self._primaries: Sequence[Replica] = ()
        self._replicated: list[ReplicatedObject] = []
        self._watched: dict[TaskId, tuple[Replica, LateReads, FilesOfTask]] = {}
        self._unreported: dict[object, Gap] = {}
        self._is_broken = self._is_watching = self._has_begun = False
        self._boundary, self._began, self._cost_s = 0, 0.0, 0.0
        self._driver_data: DriverData | None = None
        process.on_unreadable, process.on_gap = self._on_unreadable, self._on_gap
        if board is not None:
            with self._harmless():
                load_adapters()
                self._driver_data = DriverData(code, str(variables.get("__name__")), board)

    def build(self, task: TaskId, make: Callable[[], Replica]) -> Replica:
        """Build a task."""
        self._patch()
        return self._build(task, make, self._has_begun)

    def _patch(self) -> None:
        self._mpi_calls.watch()
        makers.record_calls()
        around_imports(self._import)

    def _import(self, load: Callable[[], object]) -> object:
        module = self._process.generators.call_import(load)
        makers.record_calls()
        return module

    def _on_unreadable(self, task: TaskId, path: str, cls: type) -> None:
        gap = Gap(
            f"{path} of task {task}",
            f"a {full_name(cls)}, which no snapshot can read, so the job could not go on after a failure or a stop",
            f"If the result does not depend on what epochs do to it, write tg.scratch({path}) where it is made. "
            "Otherwise use tg.register to define how it is saved",
        )
        self._tell(gap, cls, may_raise=False)

    def _on_gap(self, gap: Gap) -> None:
        self._note(gap)
        if self._has_begun:  # the next look may come after a stop
            self._tell(gap, gap.subject, may_raise=False)

    def _on_finding(self, finding: str, key: object, is_certain: bool) -> None:
        """Report what makes the result wrong even without a failure. It is no gap, so it prevents no retry or move."""
        if is_certain:
            self._reporter.refuse(finding)
        self._reporter.ask(finding, key)

    def begin(self, primaries: Sequence[Replica], boundary: Epoch) -> Epoch:
        """Take note of the tasks before their first epoch in a generation. Return the epoch of the first look."""
        self.close()
        self._primaries, self._boundary = list(primaries), boundary
        self._is_done = self._mpi_calls.is_in_exit = False
        self._has_restored |= self._has_begun or boundary > 0
        self._replicated = list(dict.fromkeys(one for task in primaries for one in replicated_of(task.framework)))
        self._process.begin()
        self._process.check_driver()
        with self._harmless():
            if self._driver_data is not None and any(replica.id == 0 for replica in primaries) and not self._has_begun:
                self._driver_data.post()
            self._watch_first_tasks()
            self._patch()
        refuse_emptied_arrays(boundary, lambda: self._mappings_read(primaries))
        self._has_begun, self._is_watching, self._began = True, True, time.perf_counter()
        self._report()
        return boundary

    def _mappings_read(self, primaries: Sequence[Replica]) -> set[str]:
        from taskgraph.state.inputs.evidence import mappings_read  # a job without checkpoints rarely needs this import

        return mappings_read(self._code, primaries)

    def _watch_first_tasks(self) -> None:
        """Watch the first tasks of each class. A task that has survived keeps its watchers."""
        known, self._watched, counts = self._watched, {}, Counter[type]()
        for replica in self._primaries:
            counts[type(replica.task)] += 1
            if counts[type(replica.task)] <= FIRST_TASKS:
                if replica.id not in known or known[replica.id][0] is not replica:
                    known[replica.id] = replica, LateReads(replica, self._on_finding), FilesOfTask(replica)
                self._watched[replica.id] = known[replica.id]

    def before_look(self) -> None:
        """Begin to watch an epoch, if the next one is a watched one."""
        if self._is_watching:
            began = time.perf_counter()
            with self._harmless():
                for replicated in self._replicated:
                    replicated.watch()
                for _, _, files in self._watched.values():
                    files.watch()
            self._cost_s += time.perf_counter() - began

    def look(self, epoch: Epoch) -> Epoch:
        """Look at the tasks after an epoch. Return the epoch of the next look.

        Raises
        ------
        UsageError
            An epoch has changed something outside its task, or has composed a generator function. Or the job is strict
            and not protected.
        """
        began, epochs = time.perf_counter(), epoch + 1 - self._boundary
        self._is_done = epoch + 1 == self._epochs
        if epochs == 1:
            self._look_at_state()
        for replica, _, _ in self._watched.values():
            assert replica.context is not None
            for processor in replica.context._composed():  # compiled code accepts a new function at a known place
                refuse_if_suspending(processor.compute)
        self._is_watching = epochs <= FIRST_EPOCHS or not self._is_watching
        with self._harmless():
            for gap in [gap for one in self._replicated for gap in one.findings(goes_on=self._is_watching)]:
                self._note(gap)
            self._look_at_hazards()
            self._mpi_calls.watch()
        self._report()
        if self._is_broken:
            return sys.maxsize
        self._cost_s += 0.0 if epochs == 1 else time.perf_counter() - began
        if self._is_watching:
            return epoch + 1
        cost_s, self._cost_s = self._cost_s, 0.0
        return self._boundary + next_look(epochs, began - self._began, cost_s) - 1

    def _look_at_state(self) -> None:
        self._process.generators.check()
        self._process.check_driver()
        for replica in self._primaries:
            assert replica.attributes is not None
            replica.attributes.look()

    def last_look(self) -> None:
        """Look at the tasks after the last epoch."""
        self._is_done = True
        self._look_at_state()
        self._process.pause()
        if not self._is_broken:
            with self._harmless():
                self._look_at_hazards()
                if self._board is not None and self._driver_data is not None and self._driver_data.awaits_answer:
                    self._board.wait()
                    self._look_at_hazards()
        self._report()
        self._mpi_calls.is_in_exit = True

    def report(self) -> None:
        """Report what watching has found since the last look."""
        self._report()

    def add_finding(self, subject: str, why: str, remedy: str) -> None:
        """Report a value that differs in repeated epochs. A clock may be the cause, so this is only a question."""
        self._reporter.ask(Gap(subject, why, remedy), subject)

    def close(self) -> None:
        """Stop watching the tasks."""
        self._is_watching = False
        around_imports(None)
        self._mpi_calls.close()
        for _, _, files in self._watched.values():
            files.close()

    def _look_at_hazards(self) -> None:
        for replica, _, files in self._watched.values():
            for name, gap in files.findings():
                if self._is_done and not self._has_restored:  # no epoch has run twice, so the files are right
                    self._tell(gap, (type(replica.task), name), may_raise=False)
                else:
                    self._note(gap, (type(replica.task), name))
        if self._driver_data is not None:
            with suppress(UsageError):  # `_report` raises it again, outside of `_harmless`
                for key, finding, is_certain in self._driver_data.findings():
                    self._on_finding(finding, key, is_certain)
            self._driver_data.ask()

    def _note(self, gap: Gap, key: object = None) -> None:
        """Record a finding. It waits for `_report`, because `_harmless` would swallow the error of a strict job."""
        self._unreported.setdefault(key or gap.subject, gap)

    def _report(self) -> None:
        if self._reporter.refusal is not None:  # the program may have caught it
            raise self._reporter.refusal
        gaps, self._unreported = self._unreported, {}
        for key, gap in gaps.items():
            self._tell(gap, key, may_raise=True)

    def _tell(self, gap: Gap, key: object, *, may_raise: bool) -> None:
        self._reporter.report(gap, key, may_raise=may_raise)
        self.reasons = self._reporter.reasons  # compiled code reads this in each epoch of a lookahead

    @contextmanager
    def _harmless(self) -> Iterator[None]:
        """Turn any error in a look into a warning, and stop auditing.

        The audit reads objects of arbitrary libraries, which the job itself may never need to save.
        """
        try:
            yield
        except Exception as error:
            if not self._is_broken:
                log.warning("cannot tell whether the tasks protect all of their state: %r", error)
            self._is_broken = True
