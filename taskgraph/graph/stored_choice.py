"""Find out which stored job a graph is. That needs its tasks before the job has begun, so copies are built for it."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

from taskgraph._native.memory.aligned import call_with_zeros
from taskgraph._native.tasks.task_contexts import set_context
from taskgraph.core.definition import JobDefinition
from taskgraph.core.snapshots.replicated_table import ReplicatedTable
from taskgraph.core.system.once import shared_logger
from taskgraph.core.tasks.framework import Framework
from taskgraph.core.tasks.task import Task
from taskgraph.graph.audit.task_digests import Digests
from taskgraph.graph.beginning import beginning_of
from taskgraph.graph.driver import DriverVariables, changed_by_init
from taskgraph.graph.generators import Streams
from taskgraph.graph.random_streams import generators_lock
from taskgraph.ids import TaskId
from taskgraph.state import own_device, random_state
from taskgraph.state.adapter import load_adapters
from taskgraph.state.content_cache import Cache
from taskgraph.state.emptied_files import building
from taskgraph.state.kinds import kind_of

log = shared_logger(__name__)


class TaskCopies:
    """Builds tasks that are thrown away. The driver's random generators stay as they are."""

    def __init__(
        self, definition: JobDefinition, variables: Mapping[str, object], builder: object, generators: Streams
    ) -> None:
        self._definition, self._variables, self._generators = definition, variables, generators
        self._replicated = ReplicatedTable(definition.user_tasks)
        self._driver = DriverVariables(variables, builder)
        self._driver_before: Mapping[str, Digests] = {}

    def beginning(self, task_id: TaskId) -> Mapping[str, int]:
        """Return how a task begins. Empty: it cannot be built, which the job will report with a traceback."""
        load_adapters()
        stream = self._generators.stream(task_id)
        with building(keeps=True), suppress(Exception):
            self._driver_before = self._driver_before or self._driver.digests()
            return stream.call(_preserved(self._variables)(call_with_zeros), self._build, task_id)  # for `np.empty`
        return {}

    def _build(self, task_id: TaskId) -> Mapping[str, int]:
        definition, since = self._definition, time.monotonic()
        if not isinstance(task := definition.build(task_id), Task):
            return {}
        num_tasks = definition.config.num_tasks
        framework = Framework(task_id, num_tasks, True, lambda status: None, self._replicated.find, own_device.device)
        framework.task = task
        set_context(task, framework.outside_epoch)
        definition.wrap(task_id, task).init(framework)
        load_adapters()  # `init` may have imported a library
        return beginning_of(definition, framework, task, {}, Cache(), since)

    def warn_of_effects(self) -> None:
        """Warn if the additional calls of `init` have changed variables of the driver."""
        if self._driver_before and (changed := self._driver.changed_since(self._driver_before)):
            log.warning("%s", changed_by_init(changed, "to find the job's checkpoints"))


@contextmanager
def _preserved(variables: Mapping[str, object]) -> Iterator[None]:
    """Undo the draws from the global generators, and from those among the variables of the driver."""
    own = [(one, kind_of(one)) for one in variables.values() if type(one) in random_state.GENERATOR_TYPES]
    contents = [(one, kind, kind.content(one)) for one, kind in own if kind and not random_state.is_of_process(one)]
    try:
        with generators_lock, random_state.preserved():
            yield
    finally:
        for value, kind, content in contents:
            kind.fill(value, content)
