"""Find out which stored job a graph is. That needs its tasks before the job has begun, so copies are built for it."""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from taskgraph._native.memory.aligned import call_with_zeros
from taskgraph._native.tasks.task_contexts import set_context
from taskgraph.config import Config
from taskgraph.core.definition import Conclude, JobDefinition
from taskgraph.core.snapshots.replicated_table import ReplicatedTable
from taskgraph.core.stored.same_name import JobNumber
from taskgraph.core.system.once import shared_logger
from taskgraph.core.tasks.framework import Framework
from taskgraph.core.tasks.task import Task
from taskgraph.graph.audit.shared_generators import SharedGenerators
from taskgraph.graph.audit.task_digests import Digests
from taskgraph.graph.beginning import beginning_of
from taskgraph.graph.driver import DriverVariables, changed_by_init
from taskgraph.ids import TaskId
from taskgraph.state import own_device
from taskgraph.state.adapter import load_adapters
from taskgraph.state.content_cache import Cache
from taskgraph.state.emptied_files import building

log = shared_logger(__name__)


def choose_checkpoints(
    number: JobNumber, definition: JobDefinition, variables: Mapping[str, object], share: slice, conclude: Conclude
) -> Config:
    """Call `JobNumber.choose` with copies of the tasks, given the driver's global variables."""
    copies = _TaskCopies(definition, variables)
    config = number.choose(conclude, partial(call_with_zeros, copies.beginning), share)  # `np.empty` would differ
    copies.warn_of_effects()
    return config


class _TaskCopies:
    """Builds tasks that are thrown away. The driver's random generators stay as they are."""

    def __init__(self, definition: JobDefinition, variables: Mapping[str, object]) -> None:
        self._definition, self._variables = definition, variables
        self._replicated = ReplicatedTable(definition.user_tasks)
        self._driver = DriverVariables(variables, definition.build)
        self._driver_before: Mapping[str, Digests] = {}

    def beginning(self, task_id: TaskId) -> Mapping[str, int]:
        """Return how a task begins. Empty: it cannot be built, which the job will report with a traceback."""
        load_adapters()
        generators = SharedGenerators(self._variables, with_libraries=True)
        with building(keeps=True), generators.preserved(), suppress(Exception):
            self._driver_before = self._driver_before or self._driver.digests()
            return self._build(task_id)
        return {}

    def _build(self, task_id: TaskId) -> Mapping[str, int]:
        definition, since = self._definition, time.monotonic()
        if not isinstance(task := definition.build(task_id), Task):
            return {}
        num_tasks = definition.config.num_tasks
        framework = Framework(task_id, num_tasks, True, lambda status: None, self._replicated.find, own_device.device)
        set_context(task, framework.outside_epoch)
        definition.wrap(task_id, task).init(framework)
        load_adapters()  # `init` may have imported a library
        return beginning_of(definition, framework, task, {}, Cache(), since)

    def warn_of_effects(self) -> None:
        """Warn if the additional calls of `init` have changed variables of the driver."""
        if self._driver_before and (changed := self._driver.changed_since(self._driver_before)):
            log.warning("%s", changed_by_init(changed, "to find the job's checkpoints"))
