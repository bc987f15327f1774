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
from taskgraph.core.definition import Audit
from taskgraph.core.engine.site import conclude
from taskgraph.core.protocol.checkpoints import inputs_of
from taskgraph.core.protocol.paths import differing
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.stored.same_name import JobNumber
from taskgraph.core.system import invocation
from taskgraph.core.system.file_use import FILE_USE
from taskgraph.core.tasks.framework import ATTRIBUTES, Framework, ReplicatedState
from taskgraph.core.tasks.task import Task
from taskgraph.graph.attributes.earlier import in_earlier_form
from taskgraph.graph.attributes.process import ProcessState
from taskgraph.graph.attributes.state import AttributeState
from taskgraph.graph.attributes.tracking import TaskObjects
from taskgraph.graph.audit.audit import GraphAudit
from taskgraph.graph.base_definition import GraphDefinition, GraphJob
from taskgraph.graph.beginning import beginning_of
from taskgraph.graph.driver import DriverVariables
from taskgraph.graph.generators import JobKey, Streams, key_of_script
from taskgraph.graph.random_streams import UnusedSeeds
from taskgraph.graph.replicated import ReplicatedObject, replicated_of
from taskgraph.graph.stored_choice import TaskCopies
from taskgraph.ids import ReplicatedId, TaskId
from taskgraph.state import makers, seeds
from taskgraph.state.adapter import load_adapters
from taskgraph.state.digest import checksum
from taskgraph.state.emptied_files import building
from taskgraph.state.gaps import Gap
from taskgraph.state.watch import Node

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm


class UserGraph(GraphDefinition):
    """One run of a `Job`."""

    has_own_streams = True

    def __init__(self, job: GraphJob, build: Callable[[TaskId], object]) -> None:
        config, unused_seeds = job.config, None
        if config.random_streams and not (job._has_seed or config.seed):
            unused_seeds = UnusedSeeds(with_script=not job._position)
        super().__init__(job, build, unused_seeds)
        key = JobKey(0, False) if config.random_streams else key_of_script(config.seed if job._has_seed else None)
        self._generators = Streams(key, has_states=not config.random_streams)
        self._process = ProcessState(build, self._generators, self._driver_values)
        self._process.is_readable = config.checkpoint is not None
        self._process.accepts_changes = config.resume == "changed"
        self._building: dict[int, _Build] = {}  # by thread
        self._build_task, self.build = self.build, self._call_builder

    def runs_in_threads(self) -> None:
        """Let the threads take turns with the global generators."""
        self._generators.share_among_threads()

    def agree(self, communicator: Intracomm | None) -> None:
        """Take the key of rank 0, and choose among the checkpoints of the job's name."""
        agreed, own = partial(conclude, communicator), self._generators.key
        self._generators.key = key = agreed(None, lambda _: own)
        if (stored := self._job._stored) is None:
            return
        number = stored.number
        entropies = agreed(None, lambda _: _stored_entropies(number)) if key.is_entropy else {}
        if entropies:  # the tasks can begin like those of a stored job only with its entropy
            self._generators.key = JobKey(entropies[min(entropies)], is_entropy=True)
        copies = TaskCopies(self, self._variables, self._job._build, self._generators)
        share = slice(None) if communicator is None else slice(communicator.rank, None, communicator.size)
        self.config = number.choose(agreed, copies.beginning, share)
        copies.warn_of_effects()
        of_stored = (entropy for one, entropy in entropies.items() if number.name(one) == self.config.name)
        self._generators.key = key._replace(number=next(of_stored, key.number))
        self._process.program = agreed(None, lambda _: self._program_digest(number))

    def _program_digest(self, number: JobNumber) -> int:
        """Return a checksum of the code, the command, the files and the values that a job's tasks may depend on."""
        if (facts := number.facts) is None or invocation.is_interactive():  # nothing shows the edits of a notebook
            return time.time_ns()
        values = {name: value.stable for name, value in facts.values.items()}
        code = {name: one.digest for name, one in facts.code.items()}
        tables = facts.command, facts.sources, facts.files, values, code, dict(inputs_of(self.config))
        return checksum([sorted(table.items()) for table in tables])

    def ended(self) -> None:
        """Give the driver its generators and its values back."""
        self._generators.close()
        makers.forget_unused()
        super().ended()

    def audit(self) -> Audit:
        """Return what builds and watches the tasks of a rank."""
        return GraphAudit(self.config, self._process, self._build, self._variables, self._board, self.user_code())

    def replicate(self, replicated: ReplicatedId, build: Callable[[], object]) -> ReplicatedState:
        """Build a replicated object, whose updates have a stream of their own."""
        of_driver, stream = (
            DriverVariables(self._variables, self._job._build).objects(),
            self._generators.stream(replicated.name),
        )
        return ReplicatedObject(replicated, build, self.config, of_driver, self._driver_values, stream)

    # ---- building a task ----

    def _build(self, task_id: TaskId, make: Callable[[], Replica], has_begun: bool) -> Replica:
        """Build a task with its own stream, and describe how it begins if a later run may compare that."""
        is_stored = self.config.checkpoint is not None or self.config.supervised is not None
        stream, since = self._generators.stream(task_id), time.monotonic()
        with FILE_USE.versions_read() as files, building(keeps=has_begun or is_stored):
            # Without zeros, `np.empty` would differ between the copies of a task.
            replica: Replica = stream.call(call_with_zeros, self._make, stream, make)
        assert isinstance(replica.attributes, AttributeState)
        replica.attributes.built(checksum(sorted(files.items())))
        if is_stored:  # under a supervisor, `began` tells this job from the program's other jobs after a relaunch
            replica.began = began = beginning_of(
                self, replica.framework, replica.task, files, self._process.read_by_builds, since
            )
            if self._generators.key.is_entropy:
                began[ENTROPY] = self._generators.key.number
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
        build, own = self._building[get_ident()], framework.close_init()
        self._generators.add_libraries()
        self._generators.check()
        for one in replicated_of(framework):
            one.add_task(framework.task_id, task)
        drawn = differing(build.generators, self._process.driver_for(type(task)).generator_states())
        if drawn and self.config.num_tasks > 1:
            self._process.on_gap(_drawn_in_init(drawn[0]))
        is_repeatable = (lambda nodes: False) if drawn else build.is_repeatable
        state = AttributeState(TaskObjects(task, framework, own, self._process, is_repeatable), build.stream)
        parts: dict[str, Any] = {**own, **framework.replicated_states, ATTRIBUTES: state}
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


def _stored_entropies(number: JobNumber) -> dict[int, int]:
    """Return the entropy of each stored job that this one might continue, by its number."""
    jobs = {one: job for one, job in number.stored_jobs().items() if job.is_of_use and job.config.resume != "never"}
    found = {one: number.beginning(one, job.manifest, 0).get(ENTROPY) for one, job in jobs.items()}
    return {one: entropy for one, entropy in found.items() if entropy is not None}


def _drawn_in_init(name: str) -> Gap:
    return Gap(
        name,
        "a random number generator of the driver from which init draws, so the data of a task depends on which tasks "
        "its process has built before",
        "Draw from np.random, or from np.random.default_rng(framework.task_id)",
    )
