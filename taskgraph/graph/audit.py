"""Tell before any failure that a graph is ``NOT PROTECTED``: choose when and where to look, and print the findings.

Each rank looks at its own tasks, and waits for no other.
"""

from __future__ import annotations

import logging
import math
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

import numpy as np

from taskgraph.errors import UsageError
from taskgraph.graph.carried import CarriedValues, Doubt
from taskgraph.graph.first_epoch import FirstEpochCheck
from taskgraph.graph.imports import around_imports
from taskgraph.graph.init_comparison import InitComparison
from taskgraph.graph.objects import ProtectedObjects, roots_of
from taskgraph.graph.shared_generators import SharedGenerators
from taskgraph.graph.shared_values import SharedValues
from taskgraph.graph.task_digests import TaskDigests, digests_of
from taskgraph.ids import Epoch, TaskId
from taskgraph.notices import say
from taskgraph.protocol.paths import differing
from taskgraph.snapshots.definition import Board, JobDefinition
from taskgraph.snapshots.replica import Replica
from taskgraph.state import seeds
from taskgraph.state.adapter import load_adapters
from taskgraph.state.gaps import Gap
from taskgraph.tasks.framework import Framework
from taskgraph.tasks.own_context import set_context
from taskgraph.tasks.processor import refuse_if_suspending
from taskgraph.tasks.task import Task

log = logging.getLogger(__name__)

FIRST_EPOCHS = 3
"""So many epochs after the first one are watched, whatever that costs."""
FIRST_TASKS = 16
"""A rank looks at so many of its tasks of each class, and then at the 32nd, the 64th, and so on."""
TIME_SHARE = 0.005
"""Later looks take at most this share of the time."""
MAX_FINDINGS = 8


def next_look(epochs: int, running_s: float, cost_s: float) -> int:
    """Return after how many epochs to look again, given how many have run in what time, and what a look has cost.

    The intervals grow by half. If they doubled, they would miss what a task does only in every other epoch.
    """
    affordable = cost_s / TIME_SHARE * epochs / max(running_s, 1e-9)
    return epochs + max(epochs // 2, math.ceil(affordable), 1)


class GraphAudit:
    """The `Audit` of a graph, on one rank.

    Parameters
    ----------
    variables
        The global variables of the program.
    """

    def __init__(self, variables: Mapping[str, object], definition: JobDefinition, board: Board | None) -> None:
        self._definition = definition
        self._variables = variables
        self._generators: SharedGenerators | None = None
        self._shared = SharedValues(())
        has_backups = definition.config.backups > 0
        self._inits = None if board is None else InitComparison(board, has_backups=has_backups)
        self._builds = 0
        self._unrepeatable: dict[type, tuple[dict[str, set[str]], str]] = {}
        self._tasks: dict[TaskId, tuple[Replica, CarriedValues]] = {}
        self._said: set[object] = set()
        self._findings: list[Gap] = []
        self.reasons: tuple[str, ...] = ()
        self._is_broken = self._is_watching = False
        self._boundary, self._began, self._cost_s = 0, 0.0, 0.0

    def build(self, make: Callable[[], Replica]) -> Replica:
        """Build a task. If that draws random numbers which may differ elsewhere, find out what depends on them."""
        self._builds += 1
        generators, unseeded = None, seeds.unseeded_generators()
        if self._builds <= FIRST_TASKS:
            with self._harmless():
                generators = self._shared_generators()
        replica = make()
        replica.check_first_epoch = FirstEpochCheck(replica)
        with self._harmless():
            if self._inits is not None:
                self._inits.built(replica)
            if isinstance(replica.objects, ProtectedObjects) and self._builds <= FIRST_TASKS:
                for gap in replica.objects.gaps():
                    self._note(gap.subject, gap)
            if generators is not None and type(replica.task) not in self._unrepeatable:
                sources = generators.drawn_from()
                if seeds.unseeded_generators() != unseeded:
                    sources.append("a generator without a seed")
                if sources:
                    with generators.preserved():
                        self._unrepeatable[type(replica.task)] = self._build_again(replica), " and ".join(sources)
        return replica

    def begin(self, primaries: Sequence[Replica], boundary: Epoch) -> Epoch:
        """Take note of the tasks before their first epoch in a generation. Return the epoch of the first look."""
        self.close()
        self._boundary, self._began = boundary, time.perf_counter()
        known, self._tasks = self._tasks, {}
        with self._harmless():
            self._generators = self._shared_generators()
            around_imports(self._generators.overlooked)  # a module may draw while it is imported
            self._shared = SharedValues(primaries)
            counts = Counter[type]()
            for replica in primaries:
                cls = type(replica.task)
                counts[cls] += 1
                if replica.id in known and known[replica.id][0] is replica:
                    self._tasks[replica.id] = known[replica.id]
                elif counts[cls] <= FIRST_TASKS or counts[cls].bit_count() == 1:
                    unrepeatable, source = self._unrepeatable.get(cls, ({}, ""))
                    carried = CarriedValues(replica, digests_of(replica), unrepeatable, source)
                    self._tasks[replica.id] = replica, carried
        self._report()
        return boundary

    def before_look(self) -> None:
        """Take note of what the tasks share, before an epoch that is watched."""
        if self._is_watching:
            began = time.perf_counter()
            with self._harmless():
                self._shared.before_epoch()
            self._cost_s += time.perf_counter() - began

    def look(self, epoch: Epoch) -> Epoch:
        """Look at the tasks after an epoch. Return the epoch of the next look.

        Raises
        ------
        UsageError
            A task has replaced a protected object, or composed a generator; or the job is not protected, and strict.
        """
        began, epochs = time.perf_counter(), epoch + 1 - self._boundary
        for replica, _ in self._tasks.values():
            if isinstance(replica.objects, ProtectedObjects):
                replica.objects.check_names()
            assert replica.context is not None
            for processor in replica.context.composed():  # compiled code accepts a new function at a known place
                refuse_if_suspending(processor.compute)
        watches_next = epochs <= FIRST_EPOCHS or not self._is_watching
        with self._harmless():
            self._look_at_generators()
            self._look_at_other_ranks()
            for gap in self._shared.findings():
                self._note(gap.subject, gap)
            for replica, carried in self._tasks.values():
                for name, finding in carried.findings():
                    self._note((type(replica.task), name, type(finding)), finding)
                self._cost_s += carried.watching_s
                carried.watching_s = 0.0
                if watches_next:
                    carried.watch()
        self._is_watching = watches_next
        self._report()
        self._cost_s += time.perf_counter() - began
        if self._is_broken:
            return sys.maxsize
        if watches_next:
            return epoch + 1
        cost_s, self._cost_s = self._cost_s, 0.0
        return self._boundary + next_look(epochs, began - self._began, cost_s) - 1

    def add_finding(self, subject: str, why: str, remedy: str) -> None:
        """Report state that the engine has found not to be protected."""
        self._note(subject, Gap(subject, why, remedy))
        self._report()

    def close(self) -> None:
        """Stop watching the tasks."""
        self._is_watching = False
        around_imports(None)
        for _, carried in self._tasks.values():
            carried.stop_watching()

    def _shared_generators(self) -> SharedGenerators:
        load_adapters()
        return SharedGenerators(self._variables, with_libraries=not self._definition.config.random_streams)

    def _build_again(self, replica: Replica) -> dict[str, set[str]]:
        """Return the paths within each attribute that differ in a second copy of a task.

        A draw alone proves nothing: `init` may have seeded the generator first, or protect what it has drawn.
        """
        task = self._definition.build(replica.id)
        if task is replica.task or not isinstance(task, Task):
            return {}
        framework = Framework(
            replica.id, replica.framework.num_tasks, replica.framework.is_primary, lambda status: None
        )
        set_context(task, framework.outside_epoch)
        self._definition.wrap(replica.id, task).init(framework)
        state = framework.close_init().values()
        arrays = [value for value in state if isinstance(value, np.ndarray)]
        objects = roots_of(framework.take_objects())
        first, second = digests_of(replica).of_all(), TaskDigests(task, arrays, objects).of_all()
        return {name: paths for name in first if (paths := set(differing(first[name], second.get(name, {}))))}

    def _look_at_other_ranks(self) -> None:
        for cls, paths in () if self._inits is None else self._inits.differences():
            known, source = self._unrepeatable.get(cls, ({}, ""))
            self._unrepeatable[cls] = paths | known, source
            for replica, carried in self._tasks.values():
                if type(replica.task) is cls:
                    carried.add_unrepeatable(paths)

    def _look_at_generators(self) -> None:
        if self._generators is None:
            return
        for name in self._generators.drawn_from():
            generator = self._generators.of_program.get(name)
            if generator is None:
                remedy = "Give the Job random_streams=True, or draw from ctx.rng"
            elif any(carried.digests.is_protected(generator) for _, carried in self._tasks.values()):
                continue
            else:
                remedy = "Draw from ctx.rng"
            why = (
                "a random number generator that all tasks of a process share, and an epoch has drawn from it: the "
                "result depends on the number of processes, and differs after a failure"
            )
            self._note(name, Gap(name, why, remedy))

    def _note(self, key: object, finding: Gap | Doubt) -> None:
        if key not in self._said and len(self._said) < MAX_FINDINGS:
            self._said.add(key)
            if isinstance(finding, Doubt):
                say(str(finding))
            else:
                self._findings.append(finding)

    def _report(self) -> None:
        findings, self._findings = self._findings, []
        if findings and self._definition.config.strict:
            raise UsageError(f"NOT PROTECTED, and the job is strict: {findings[0]}")
        if findings:
            self.reasons += tuple(f"{gap.subject} is {gap.why}" for gap in findings)
            say(*(f"NOT PROTECTED: {gap}" for gap in findings))

    @contextmanager
    def _harmless(self) -> Iterator[None]:
        """Let no error of a look end the job. It reads objects of any library, which the job itself may never save."""
        try:
            yield
        except Exception as error:
            if not self._is_broken:
                log.warning("cannot tell whether the tasks protect all of their state: %r", error)
            self._is_broken = True
            self.close()
