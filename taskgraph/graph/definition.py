"""A graph whose tasks the user has written, as the engine sees it. Ready-made graphs save only what they protect."""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping
from functools import partial
from threading import get_ident
from typing import TYPE_CHECKING, Any

from taskgraph._native.memory.aligned import call_with_zeros
from taskgraph._native.state.generators import Stream
from taskgraph.core.checkpoints.beginning import ENTROPY
from taskgraph.core.definition import Audit, Observe, ObservedEpoch, UserCode
from taskgraph.core.engine.site import conclude
from taskgraph.core.protocol.paths import differing
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.tasks.framework import ATTRIBUTES, Framework, ReplicatedState
from taskgraph.core.tasks.task import Task
from taskgraph.graph.attributes.earlier import in_earlier_form
from taskgraph.graph.attributes.process import ProcessState
from taskgraph.graph.attributes.state import AttributeState
from taskgraph.graph.attributes.tracking import TaskObjects
from taskgraph.graph.audit.audit import GraphAudit
from taskgraph.graph.base_definition import GraphDefinition
from taskgraph.graph.base_job import GraphJob
from taskgraph.graph.beginning import beginning_of
from taskgraph.graph.driver import DriverVariables
from taskgraph.graph.generators import JobKey, Streams, key_of_script
from taskgraph.graph.random_streams import UnusedSeeds
from taskgraph.graph.replicated import ReplicatedObject, replicated_of
from taskgraph.graph.stored_choice import ComparedRestores, TaskCopies
from taskgraph.ids import ReplicatedId, TaskId
from taskgraph.state.objects import random_state, seeds
from taskgraph.state.outputs.emptied_files import building
from taskgraph.state.registry import makers
from taskgraph.state.registry.adapter import load_adapters
from taskgraph.state.registry.gaps import Gap, GapReporter
from taskgraph.state.watching.watch import Node

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm


class UserGraph(GraphDefinition):
    """One run of a `Job`."""

    has_own_streams = True

    def __init__(self, job: GraphJob, build: Callable[[TaskId], object]) -> None:
        config, unused_seeds = job._config, None
        if config.random_streams and not (job._has_seed or config.seed):
            unused_seeds = UnusedSeeds(with_script=not job._position)
        super().__init__(job, build, unused_seeds)
        key = JobKey(0, False) if config.random_streams else key_of_script(config.seed if job._has_seed else None)
        self._generators = Streams(key, has_states=not config.random_streams)
        self._process = ProcessState(build, self._generators)
        self._process.is_readable = config.checkpoint is not None
        self._process.accepts_changes = config.resume == "changed"
        self._settings: Collection[int] = ()
        self._restores: ComparedRestores | None = None
        self._building: dict[int, _Build] = {}  # by thread
        self._build_task, self.build = self.build, self._call_builder

    def runs_in_threads(self) -> None:
        """Let the threads take turns with the global generators."""
        self._generators.share_among_threads()

    def user_code(self) -> UserCode:
        """Add the script's seeds, from which the tasks' generators follow."""
        of_script = "" if self.config.random_streams else random_state.digest_of_seeded(with_python=seeds.is_seeded())
        return super().user_code()._replace(seeds=of_script, is_unseeded=seeds.may_have_drawn())

    def agree(self, communicator: Intracomm | None) -> None:
        """Take the key of rank 0, and choose among the checkpoints of the job's name."""
        agreed, own = partial(conclude, communicator), self._generators.key
        self._generators.key = key = agreed(None, lambda _: own)
        if (stored := self._job._stored) is None:
            return
        number, self._settings = stored.number, stored.evidence.settings
        copies = TaskCopies(self, self._variables, self._job._build, self._generators, self._settings)
        share = slice(None) if communicator is None else slice(communicator.rank, None, communicator.size)
        self.config = number.choose(agreed, copies.compare, share, builds_tasks=True)
        copies.warn_of_effects()
        if key.is_entropy:  # the tasks can begin like those of the stored job only with its entropy
            self._generators.key = key._replace(number=agreed(None, lambda _: number.entropy() or key.number))
        self._restores = ComparedRestores(stored, copies, self._process)
        self._process.is_stored = True
        self._process.edit = int(number.facts.began * 1e6) if number.facts and number.is_edited else 0

    def ended(self) -> None:
        """Give the driver its generators back."""
        self._generators.close()
        makers.forget_unused()

    def audit(self) -> Audit:
        """Return what builds and watches the tasks of a rank."""
        return GraphAudit(self.config, self._process, self._build, self._variables, self._board, self.user_code())

    def observer(self) -> Observe:
        """Return what samples the epochs of a rank's tasks."""
        reporter = GapReporter(is_strict=bool(self.config.strict))

        def observe(replica: Replica, task: Task, first: bytes | None) -> ObservedEpoch:
            from taskgraph.graph.observed import SampledTask  # a short job in one process records nothing

            return SampledTask(reporter, replica, task, first)

        return observe

    def replicate(self, replicated: ReplicatedId, build: Callable[[], object]) -> ReplicatedState:
        """Build a replicated object, whose updates have a stream of their own."""
        of_driver, stream = (
            DriverVariables(self._variables, self._job._build).objects(),
            self._generators.stream(replicated.name),
        )
        return ReplicatedObject(replicated, build, self.config, of_driver, stream, is_edited=bool(self._process.edit))

    # ---- building a task ----

    def _build(self, task_id: TaskId, make: Callable[[], Replica], has_begun: bool) -> Replica:
        """Build a task with its own stream, and describe how it begins if a later run may compare that."""
        is_stored = self.config.checkpoint is not None or self.config.supervised is not None
        stream, since = self._generators.stream(task_id), time.monotonic()
        with building(keeps=has_begun or is_stored):
            # Without zeros, `np.empty` would differ between the copies of a task.
            replica: Replica = stream.call(call_with_zeros, self._make, stream, make)
        assert isinstance(replica.attributes, AttributeState)
        replica.attributes.built()
        if is_stored:  # under a supervisor, `began` tells this job from the program's other jobs after a relaunch
            replica.began = began = beginning_of(
                self, replica.framework, replica.task, self._process.read_by_builds, since, self._settings
            )
            if self._generators.key.is_entropy:
                began[ENTROPY] = self._generators.key.number
            if self._restores is not None:
                replica.compare_beginning = partial(self._restores.compare, began, replica.attributes)
        return replica

    def _make(self, stream: Stream, make: Callable[[], Replica]) -> Replica:
        self._process.pause()
        self._building[get_ident()] = _Build(stream)
        try:
            return make()
        finally:
            del self._building[get_ident()]

    def _call_builder(self, task_id: TaskId) -> object:
        """Call the task builder, and find the driver's objects before `init` can add its own to them."""
        task = self._build_task(task_id)
        if isinstance(task, Task) and (build := self._building.get(get_ident())) is not None:
            load_adapters()
            build.generators = self._process.driver_for(type(task)).generator_states()
        return task

    def replica_of(self, task: Task, framework: Framework) -> Replica:
        """Return a task whose `init` has just returned, with all its state."""
        build, own = self._building[get_ident()], framework._close_init()
        self._generators.add_libraries()
        self._generators.check()
        for one in replicated_of(framework):
            one.add_task(framework.task_id, task)
        drawn = differing(build.generators, self._process.driver_for(type(task)).generator_states())
        if drawn and self.config.num_tasks > 1:
            self._process.on_gap(_drawn_in_init(drawn[0]))
        is_repeatable = (lambda nodes: False) if drawn else build.is_repeatable
        state = AttributeState(TaskObjects(task, framework, own, self._process, is_repeatable), build.stream)
        parts: dict[str, Any] = {**own, **framework._replicated_states, ATTRIBUTES: state}
        replica = Replica(framework.task_id, task, framework, parts, state, attributes=state)
        replica.in_earlier_form = partial(in_earlier_form, state, partial(self.protected_objects, task, framework, own))
        return replica


class _Build:
    """What is known of a task while it is built."""

    def __init__(self, stream: Stream) -> None:
        self.stream, self._unseeded = stream, seeds.requests_for_entropy()
        self.generators: Mapping[str, object] = {}

    def is_repeatable(self, nodes: Collection[Node]) -> bool:
        """Return False if `init` has made a generator without a seed, unless the task holds that, still unused."""
        return seeds.requests_for_entropy() - self._unseeded <= sum(seeds.is_unused(node.value) for node in nodes)


def _drawn_in_init(name: str) -> Gap:
    return Gap(
        name,
        "a random number generator of the driver from which init draws, so the data of a task depends on which tasks "
        "its process has built before",
        "Draw from np.random, or from np.random.default_rng(framework.task_id)",
    )
