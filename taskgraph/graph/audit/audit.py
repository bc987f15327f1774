"""Warn that a graph is ``NOT PROTECTED`` before any failure happens: schedule the checks, and log their findings.

Each rank checks its own tasks, and waits for no other rank. A *look* is one call of the audit between two epochs. A
*scan* finds the attributes of one task that have changed, which are then watched until their first use. The tasks take
turns to be scanned, as often as the time budget allows. The variables that tasks share are compared before and after a
*watched epoch*, and such epochs become rarer over time.
"""

from __future__ import annotations

import math
import sys
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager

import numpy as np

from taskgraph._native.memory.aligned import call_with_zeros
from taskgraph._native.tasks.task_contexts import set_context
from taskgraph.core.definition import Board, JobDefinition, UserCode
from taskgraph.core.protocol.paths import differing
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.system.file_use import FILE_USE
from taskgraph.core.system.once import shared_logger
from taskgraph.core.tasks.framework import Framework
from taskgraph.core.tasks.processor import refuse_if_suspending
from taskgraph.core.tasks.task import Task
from taskgraph.graph.audit.carried import CarriedValues, LossCause, Question
from taskgraph.graph.audit.committed_files import CommittedFiles
from taskgraph.graph.audit.conversions import HeldNumbers, extended_empty_arrays
from taskgraph.graph.audit.driver_data import DriverData
from taskgraph.graph.audit.first_epoch import FirstEpochCheck, read_after_epochs
from taskgraph.graph.audit.imports import around_imports
from taskgraph.graph.audit.init_comparison import AttributeDifference, InitComparison
from taskgraph.graph.audit.mpi_calls import MpiCalls
from taskgraph.graph.audit.protected_reads import ProtectedReads
from taskgraph.graph.audit.protected_twice import ProtectedTwice
from taskgraph.graph.audit.shared_generators import SharedGenerators
from taskgraph.graph.audit.shared_values import SharedValues
from taskgraph.graph.audit.task_digests import Digests, TaskDigests, digests_of
from taskgraph.graph.beginning import beginning_of
from taskgraph.graph.driver import DriverVariables, changed_by_init
from taskgraph.graph.objects import ProtectedObjects, roots_of
from taskgraph.graph.replicated import ReplicatedObject, replicated_of
from taskgraph.ids import Epoch, TaskId
from taskgraph.state import own_device, random_state, seeds
from taskgraph.state.adapter import load_adapters
from taskgraph.state.content_cache import Cache
from taskgraph.state.emptied_files import building
from taskgraph.state.gaps import Gap, GapReporter

log = shared_logger(__name__)

FIRST_EPOCHS = 3
"""The number of epochs after the first one that are watched regardless of the cost."""
FIRST_TASKS = 16
"""The number of tasks of each class that are scanned before each watched epoch."""
TIME_SHARE, SCAN_SHARE = 0.002, 0.007
"""The fractions of the run time that later watched epochs and scans may take. The rest of 1 % is for the first
epochs."""
SHORT_EPOCH_S, SCAN_EVERY_S = 0.001, 0.2
"""If epochs are shorter than `SHORT_EPOCH_S`, rounds of scans are at least `SCAN_EVERY_S` apart."""
MAX_EPOCHS_UNSEEN = 20_000
"""The largest number of epochs between two looks. There is a limit because epochs may become slower."""


def next_look(epochs: int, running_s: float, cost_s: float) -> int:
    """Return the epoch count at which to look again, given that `epochs` took `running_s` and a look took `cost_s`.

    The count grows by at least half each time. Doubling it would miss what a task does only in every other epoch.
    """
    affordable = cost_s / TIME_SHARE * epochs / max(running_s, 1e-9)
    return epochs + max(epochs // 2, math.ceil(affordable), 1)


def _drawn(sources: Sequence[str]) -> LossCause:
    remedy = (
        "After a failure the task would have different values. Draw from np.random.default_rng(framework.task_id), or "
        "pass random_streams=True and your seed= to the Job to use the global generators"
    )
    return LossCause(f"different each time that init runs, because init draws from {' and '.join(sources)}", remedy)


class GraphAudit:
    """The `Audit` of a graph, on one rank.

    Parameters
    ----------
    variables
        The global variables of the program.
    code
        The objects from which the tasks' code can be reached.
    """

    def __init__(
        self,
        variables: Mapping[str, object],
        definition: JobDefinition,
        board: Board | None,
        code: UserCode,
    ) -> None:
        self._definition, self._variables, self._code = definition, variables, code
        self._generators: SharedGenerators | None = None
        self._shared = SharedValues((), variables, only_names=True)
        self._board, self._driver = board, DriverVariables(variables, definition.build)
        self._inits = None if board is None else InitComparison(board)
        self._protected_twice = ProtectedTwice(self._driver, board)
        self._files = CommittedFiles(board, is_strict=bool(definition.config.strict))
        self._mpi_calls = MpiCalls()
        self._replicated: list[ReplicatedObject] = []
        self._builds = 0
        self._read_by_builds = Cache()
        self._unrepeatable: dict[type, tuple[dict[str, set[str]], LossCause]] = {}
        self._tasks: dict[TaskId, CarriedValues] = {}
        self._first_tasks: list[CarriedValues] = []
        self._turns = deque[CarriedValues]()
        self._with_news: set[TaskId] = set()
        self._reporter = GapReporter(is_strict=bool(definition.config.strict))
        self._unreported: dict[object, Gap] = {}
        self.reasons: tuple[str, ...] = ()
        self.doubts: tuple[str, ...] = ()
        self._is_broken = self._is_watching = self._has_begun = self._names_unchecked = False
        self._boundary, self._began, self._cost_s = 0, 0.0, 0.0
        self._next_watched = self._looked_at_boundary = 0
        self._looked_at = self._credit_s = 0.0
        self._hazards: dict[TaskId, tuple[Replica, ProtectedReads, HeldNumbers]] = {}
        self._driver_data: DriverData | None = None
        if board is not None:
            with self._harmless():
                load_adapters()
                self._driver_data = DriverData(code, str(variables.get("__name__")), board)

    def build(self, make: Callable[[], Replica]) -> Replica:
        """Build a task and compute digests of its data. If `init` draws random numbers, find what depends on them."""
        self._builds += 1
        self._mpi_calls.watch()
        generators, unseeded = None, seeds.unseeded_generators()
        if self._builds <= FIRST_TASKS:
            with self._harmless():
                generators = self._shared_generators()
        config = self._definition.config
        may_continue = self._has_begun or config.checkpoint is not None or config.supervised is not None
        since = time.monotonic()
        with FILE_USE.versions_read() as files, building(keeps=may_continue):
            replica = call_with_zeros(make)  # otherwise `np.empty` would differ between copies of the task
        replica.check_first_epoch = FirstEpochCheck(replica)
        with self._harmless():
            self._digest(replica, files, since)
            for warning in extended_empty_arrays(replica):
                self._reporter.ask(warning, warning)
            if isinstance(replica.objects, ProtectedObjects) and self._builds <= FIRST_TASKS:
                for gap in replica.objects.gaps():
                    self._note(gap.subject, gap)
            if generators is not None and type(replica.task) not in self._unrepeatable:
                sources = generators.drawn_from()
                if seeds.unseeded_generators() != unseeded:
                    sources.append("a generator without a seed")
                if sources:
                    self._unrepeatable[type(replica.task)] = self._build_again(replica, generators), _drawn(sources)
        return replica

    def begin(self, primaries: Sequence[Replica], boundary: Epoch) -> Epoch:
        """Record the tasks' state before their first epoch in a generation. Return the epoch of the first look."""
        self.close()
        self._read_by_builds = Cache()
        self._replicated = list(dict.fromkeys(one for task in primaries for one in replicated_of(task.framework)))
        self._boundary = self._next_watched = self._looked_at_boundary = boundary
        with self._harmless():
            self._generators = self._shared_generators()
            around_imports(self._generators.overlooked)  # a module may draw while it is imported
            self._shared = SharedValues(primaries, self._variables, only_names=self._has_begun)
            self._protected_twice.begin(primaries)
            if self._driver_data is not None and any(replica.id == 0 for replica in primaries) and not self._has_begun:
                self._driver_data.post()
            self._compare_with_earlier_ranks(self._adopt(primaries))
            self._watch_hazards()
            self._files.begin(boundary)
            self._mpi_calls.watch()
        self._files.refuse_emptied_arrays(lambda: self._mappings_read(primaries))
        # The warning about unreadable attributes is not needed in a rehearsal, which does check them.
        self._names_unchecked = (self._has_begun or boundary > 0) and not self._definition.config.rehearse
        self._has_begun = True
        self._began = self._looked_at = time.perf_counter()
        self._report()
        return boundary

    def _mappings_read(self, primaries: Sequence[Replica]) -> set[str]:
        from taskgraph.state.evidence import mappings_read  # a job without checkpoints rarely needs this import

        return mappings_read(self._code, primaries)

    def before_look(self) -> None:
        """Record the variables that the tasks share, if the next epoch is a watched one."""
        if self._is_watching:
            began = time.perf_counter()
            with self._harmless():
                self._shared.before_epoch()
                for replicated in self._replicated:
                    replicated.watch()
            self._cost_s += time.perf_counter() - began

    def look(self, epoch: Epoch) -> Epoch:
        """Look at the tasks after an epoch. Return the epoch of the next look.

        Raises
        ------
        UsageError
            A task has replaced a protected object, or has composed a generator function. Or the job is strict and not
            protected.
        """
        now, began = time.perf_counter(), time.thread_time()
        epoch_s = (now - self._looked_at) / max(epoch + 1 - self._looked_at_boundary, 1)
        self._credit_s += SCAN_SHARE * (now - self._looked_at)
        self._looked_at, self._looked_at_boundary = now, epoch + 1
        with self._harmless():
            self._collect_news()
            self._look_at_hazards()
            self._files.look()
            self._mpi_calls.watch()
        if epoch >= self._next_watched:
            self._next_watched = self._look_at_epoch(epoch)
        else:
            with self._harmless():
                self._scan_in_turns(began)
        self._report()
        if self._is_broken:
            return sys.maxsize
        if self._with_news and epoch_s >= SHORT_EPOCH_S:  # report or post a change soon, before this rank can die
            return epoch + 1
        pause_s = max(-self._credit_s / SCAN_SHARE, SCAN_EVERY_S if epoch_s < SHORT_EPOCH_S else epoch_s)
        return min(self._next_watched, epoch + min(math.ceil(pause_s / max(epoch_s, 1e-9)), MAX_EPOCHS_UNSEEN))

    def last_look(self) -> None:
        """Look at the tasks after the last epoch, and keep watching them during ``exit``."""
        if not self._is_broken:
            with self._harmless():
                self._look_at_protected()
                if self._board is not None and self._protected_twice.awaits_answers:
                    self._board.wait()
                    self._look_at_protected()
                self._scan(one for one in self._tasks.values() if read_after_epochs(one.replica.task))
                self._name_unchecked()
                self._files.last_look()
                self._look_at_hazards()
                if self._board is not None and self._driver_data is not None and self._driver_data.awaits_answer:
                    self._board.wait()
                    self._look_at_hazards()
        self.report()

    def report(self) -> None:
        """Report what watching has found since the last look."""
        with self._harmless():
            self._collect_findings()
        self._report()

    def add_finding(self, subject: str, why: str, remedy: str) -> None:
        """Report state that the engine has found not to be protected."""
        self._note(subject, Gap(subject, why, remedy))
        self._report()

    def close(self) -> None:
        """Stop watching the tasks."""
        self._is_watching = False
        around_imports(None)
        self._mpi_calls.close()
        self._files.close()
        for gap in self._files.findings():  # the job may be stopping, and there may be no further look
            self._reporter.report(gap, may_raise=False)
        for carried in self._tasks.values():
            carried.stop_watching()

    # ---- new tasks ----

    def _digest(self, replica: Replica, files: Mapping[str, int], since: float) -> None:
        """Compute the complete digests of a task, if they may be compared with a later copy of it."""
        config, cache = self._definition.config, self._read_by_builds
        load_adapters()
        # Under a supervisor, `began` distinguishes this job from the program's other jobs after a relaunch.
        if config.checkpoint is not None or config.supervised is not None:
            replica.began = beginning_of(self._definition, replica.framework, replica.task, files, cache, since)
        if self._inits is not None:
            self._inits.built(replica.id, digests_of(replica, of_init=True).of_unprotected(cache), files, cache)

    def _shared_generators(self) -> SharedGenerators:
        load_adapters()
        return SharedGenerators(self._variables, with_libraries=not self._definition.config.random_streams)

    def _build_again(self, replica: Replica, generators: SharedGenerators) -> dict[str, set[str]]:
        """Build a second copy of a task, and return the paths within each attribute that differ in it.

        A random draw alone proves nothing, since `init` may have seeded the generator, or may protect what it drew.
        """
        own = digests_of(replica, of_init=True)
        first, of_driver = own.of_all(), self._driver.digests()
        with generators.preserved():
            second = call_with_zeros(self._digests_of_copy, replica) or first
        own_changes = [f"self.{name} of task {replica.id}" for name in differing(first, own.of_all())]
        if changes := self._driver.changed_since(of_driver) or own_changes:
            gap = changed_by_init(changes, "because it draws random numbers")
            if own_changes:
                self._note(gap.subject, gap)
            else:  # the driver's variable may be just a counter, or a list of the tasks
                log.warning("%s", gap)
        return {name: paths for name in first if (paths := set(differing(first[name], second.get(name, {}))))}

    def _digests_of_copy(self, replica: Replica) -> dict[str, Digests]:
        task = self._definition.build(replica.id)
        if task is replica.task or not isinstance(task, Task):
            return {}
        framework = Framework(
            replica.id,
            replica.framework.num_tasks,
            replica.framework.is_primary,
            lambda status: None,
            replica.framework.find_replicated,
            own_device.device,
        )
        set_context(task, framework.outside_epoch)
        self._definition.wrap(replica.id, task).init(framework)
        state = framework.close_init().values()
        arrays = [value for value in state if isinstance(value, np.ndarray)]
        objects = roots_of(framework.take_objects())
        return TaskDigests(
            task, arrays, objects, replicated_of(framework), complete=True, marks_internals=True
        ).of_all()

    def _adopt(self, primaries: Sequence[Replica]) -> set[TaskId]:
        """Scan the tasks that have survived on this rank, and start tracking the new ones. Return the new ones."""
        known, self._tasks, self._first_tasks = self._tasks, {}, []
        new, counts, cache = set(), Counter[type](), Cache()
        for replica in primaries:
            carried, cls = known.get(replica.id), type(replica.task)
            if carried is None or carried.replica is not replica:
                carried = CarriedValues(replica, self._boundary, cache, self._on_news)
                new.add(replica.id)
                if cls in self._unrepeatable:
                    drawn, cause = self._unrepeatable[cls]
                    for name, paths in drawn.items():
                        carried.add_difference(name, paths, cause)
            else:
                carried.watch(self._boundary, cache)
            self._tasks[replica.id] = carried
            counts[cls] += 1
            if counts[cls] <= FIRST_TASKS:
                self._first_tasks.append(carried)
        self._turns = deque(self._tasks.values())
        return new

    def _compare_with_earlier_ranks(self, tasks: set[TaskId]) -> None:
        """Compare new tasks with other ranks' notes now, since their first epoch may read a difference or crash."""
        if self._inits is None or self._board is None:
            return
        if not self._has_begun:
            self._inits.post()
            if self._boundary:
                self._watch_differences(self._inits.since_relaunch(tasks, self._boundary))
        if tasks and (self._has_begun or self._definition.config.backups):
            self._inits.ask(tasks, self._boundary)
        if tasks:
            self._board.wait()
        self._watch_differences(self._inits.differences())

    def _watch_differences(self, differences: Iterable[AttributeDifference]) -> None:
        different = {}
        for task, name, paths, cause in differences:
            if task in self._tasks:
                different[task] = self._tasks[task]
                different[task].add_difference(name, paths, cause)
        self._scan(different.values())

    # ---- hazards, which get only a warning ----

    def _watch_hazards(self) -> None:
        """Watch the first tasks of each class for hazards. A task that has survived keeps its existing watchers."""
        known, self._hazards = self._hazards, {}
        for carried in self._first_tasks:
            replica = carried.replica
            if replica.id not in known or known[replica.id][0] is not replica:
                known[replica.id] = replica, ProtectedReads(replica, carried.digests), HeldNumbers(replica)
            self._hazards[replica.id] = known[replica.id]

    def _name_unchecked(self) -> None:
        """Once after a recovery or a resume, warn about attributes that may have been lost without a scan noticing."""
        if self._names_unchecked:
            self._names_unchecked = False
            for carried in self._tasks.values():
                for name, warning in carried.unchecked():
                    self._reporter.ask(warning, (type(carried.replica.task), name, Gap))  # unless it is a gap

    def _look_at_hazards(self) -> None:
        found: list[tuple[object, str]] = []
        for _, reads, numbers in self._hazards.values():
            found += [*reads.findings(), *numbers.findings()]
        if self._driver_data is not None:
            found += self._driver_data.findings()
            self._driver_data.ask()
        for key, warning in found:
            self._reporter.ask(warning, key)

    # ---- scans ----

    def _scan(self, tasks: Iterable[CarriedValues]) -> None:
        cache = Cache()
        for carried in tasks:
            carried.watch(self._looked_at_boundary, cache)

    def _scan_in_turns(self, began: float) -> None:
        """Scan tasks in turn, each at most once, until the CPU time since `began` has used up the budget."""
        cache = Cache()
        for _ in range(len(self._turns)):
            if self._credit_s <= 0:
                break
            carried = self._turns[0]
            self._turns.rotate(-1)
            carried.watch(self._looked_at_boundary, cache)
            if carried is self._first_tasks[0]:  # once in each round
                self._look_at_protected()
            now = time.thread_time()
            self._credit_s, began = self._credit_s - (now - began), now
        self._credit_s -= time.thread_time() - began

    def _on_news(self, task: TaskId, cost_s: float) -> None:
        self._with_news.add(task)
        self._credit_s -= cost_s

    def _collect_findings(self) -> list[CarriedValues]:
        """Record the findings of the tasks that have news, and return those tasks."""
        news, self._with_news = self._with_news, set()
        tasks = [self._tasks[task] for task in sorted(news) if task in self._tasks]
        for carried in tasks:
            for name, finding in carried.findings():
                self._note((type(carried.replica.task), name, type(finding)), finding)
        return tasks

    def _collect_news(self) -> None:
        tasks = self._collect_findings()
        if self._inits is not None:
            for carried in tasks:
                self._inits.note_unused(carried.replica.id, carried.unused())
            self._inits.post()
            self._watch_differences(self._inits.differences())

    # ---- watched epochs ----

    def _look_at_epoch(self, epoch: Epoch) -> Epoch:
        """Look at the tasks before or after a watched epoch. Return the epoch after which this is next due."""
        began, epochs = time.perf_counter(), epoch + 1 - self._boundary
        tasks = self._tasks.values() if epochs == 1 else self._first_tasks
        for replica in (carried.replica for carried in self._first_tasks):
            if isinstance(replica.objects, ProtectedObjects):
                replica.objects.check_names()
            assert replica.context is not None
            for processor in replica.context.composed():  # compiled code accepts a new function at a known place
                refuse_if_suspending(processor.compute)
        self._is_watching = epochs <= FIRST_EPOCHS or not self._is_watching
        with self._harmless():
            self._look_at_generators()
            self._look_at_protected()
            for gap in [gap for one in self._replicated for gap in one.findings(goes_on=self._is_watching)]:
                self._note(gap.subject, gap)
            for gap, is_certain in self._shared.findings():
                self._note(gap.subject, gap, is_certain=is_certain)
            if self._is_watching:
                self._scan(tasks)
            elif self._inits is not None:
                self._inits.ask_again()
            self._name_unchecked()
        self._cost_s += time.perf_counter() - began
        if self._is_watching:
            return epoch + 1
        self._shared.widen()  # from here on, the cost of a look decides when the next one is due
        cost_s, self._cost_s = self._cost_s, 0.0
        return self._boundary + next_look(epochs, began - self._began, cost_s) - 1

    def _look_at_protected(self) -> None:
        for gap in self._protected_twice.findings():
            self._note(gap.subject, gap)

    def _look_at_generators(self) -> None:
        if self._generators is None:
            return
        for name in self._generators.drawn_from():
            generator = self._generators.of_program.get(name)
            if generator is None:
                remedy = "Pass random_streams=True and your seed= to the Job, or draw from ctx.rng"
            elif any(carried.digests.is_protected(generator) for carried in self._tasks.values()):
                continue
            else:
                remedy = "Draw from ctx.rng"
            why = "a random number generator that all tasks of a process share, and an epoch has drawn from it: "
            # A generator's state does not show whether it was seeded before the draws, and compiled code may seed it
            # without our seeing the call.
            if may_be_seeded := name in random_state.of_thread() or self._shared.may_seed():
                why += "taskgraph cannot know whether each function of each task seeds it before it draws"
                remedy = f"If so, nothing is lost. To be sure, {remedy[0].lower()}{remedy[1:]}"
            else:
                why += "the result depends on the number of processes, and differs after a failure"
            self._note(name, Gap(name, why, remedy), is_certain=not may_be_seeded)

    # ---- findings ----

    def _note(self, key: object, finding: Gap | Question, *, is_certain: bool = True) -> None:
        """Record a finding. Gaps wait for `_report`, because `_harmless` would swallow the error of a strict job."""
        if not isinstance(finding, Gap):
            self._reporter.ask(str(finding), key)
        elif is_certain:
            self._unreported.setdefault(key, finding)
        else:
            self._reporter.ask(finding, key)
            self.doubts = self._reporter.doubts

    def _report(self) -> None:
        gaps, self._unreported = self._unreported | {gap.subject: gap for gap in self._files.findings()}, {}
        for key, gap in gaps.items():
            self._reporter.report(gap, key)
            self.reasons = self._reporter.reasons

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
            self.close()
