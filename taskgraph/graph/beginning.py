"""Describe how a task begins, so that a job can tell its own checkpoints from those of another job of its name."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

import numpy as np

from taskgraph._native.aligned import call_with_zeros
from taskgraph.config import Config
from taskgraph.core.checkpoints.beginning import FILE, LINKAGES, VERSION_KEY, TaskBeginning
from taskgraph.core.checkpoints.same_name import JobNumber
from taskgraph.core.definition import Conclude, JobDefinition
from taskgraph.core.snapshots.replicated_table import ReplicatedTable
from taskgraph.core.system.once import shared_logger
from taskgraph.core.tasks.framework import Framework
from taskgraph.core.tasks.own_context import set_context
from taskgraph.core.tasks.task import Task
from taskgraph.graph.audit.attribute_watch import attributes_of_task
from taskgraph.graph.audit.shared_generators import SharedGenerators
from taskgraph.graph.audit.task_digests import Digests, TaskDigests, is_output, numbers_of
from taskgraph.graph.driver import DriverVariables, changed_by_init
from taskgraph.graph.replicated import replicated_of
from taskgraph.ids import TaskId
from taskgraph.state import own_device
from taskgraph.state.adapter import SCRATCH_OBJECTS, load_adapters
from taskgraph.state.attributes import lasting_attributes
from taskgraph.state.contents import VERSION, Cache
from taskgraph.state.digest import checksum
from taskgraph.state.emptied_files import building
from taskgraph.state.entries import Shortcuts, Slot, entries_of
from taskgraph.state.kinds import size_of_data

log = shared_logger(__name__)

_LINKED_EPOCHS = 3
"""The neighbors in this many epochs stand for a linkage."""


def beginning_of(
    definition: JobDefinition, framework: Framework, task: Task, files: Mapping[str, int], cache: Cache
) -> TaskBeginning:
    """Return the beginning of a task whose `init` has just returned, given the versions of the files it has read."""
    task_id, replicated, neighbors = framework.task_id, replicated_of(framework), []
    for name, linkage in sorted(definition.linkages.items()):
        with suppress(Exception):  # the epoch that uses the linkage reports its error
            for epoch in range(_LINKED_EPOCHS):
                neighbors.append((name, list(map(int, linkage(task_id, definition.config.num_tasks, epoch)))))
    others = {one.id.name: checksum(sorted(one.built.items())) for one in replicated}
    others |= {LINKAGES: checksum(neighbors)} | {FILE + path: version for path, version in files.items()}

    def in_version(version: int, cache: Cache | None = None) -> dict[str, int]:
        if version == 0:
            return _sampled_beginning(task)
        digests = TaskDigests(task, (), (), replicated, complete=True, version=version).of_all(cache)
        return _by_attribute(task, digests) | others | ({VERSION_KEY: version} if version > 1 else {})

    return TaskBeginning(in_version(VERSION, cache), in_version)


def choose_checkpoints(
    number: JobNumber, definition: JobDefinition, variables: Mapping[str, object], share: slice, conclude: Conclude
) -> Config:
    """Call `JobNumber.choose` with tasks that are built only for it. The driver's generators stay as they are."""
    driver, before = DriverVariables(variables, definition.build), dict[str, Digests]()
    table = ReplicatedTable(definition.user_tasks)

    def beginning_of_copy(task_id: TaskId) -> Mapping[str, int]:
        load_adapters()
        # The job builds the task again, and then reports an error with the task and the traceback.
        with building(keeps=True), SharedGenerators(variables, with_libraries=True).preserved(), suppress(Exception):
            before.update(before or driver.digests())
            if isinstance(task := definition.build(task_id), Task):
                framework = Framework(
                    task_id, definition.config.num_tasks, True, lambda status: None, table.find, own_device.device
                )
                set_context(task, framework.outside_epoch)
                definition.wrap(task_id, task).init(framework)
                load_adapters()
                return beginning_of(definition, framework, task, {}, {})
        return {}

    config = number.choose(conclude, partial(call_with_zeros, beginning_of_copy), share)
    if before and (changed := driver.changed_since(before)):
        log.warning("%s", changed_by_init(changed, "to find the job's checkpoints"))
    return config


def _by_attribute(task: Task, digests: Mapping[str, Digests]) -> dict[str, int]:
    attributes = {name: checksum(sorted(one.items())) for name, one in digests.items()}
    return {"__class__": checksum(type(task).__qualname__)} | attributes


# ---- the digests of version 0, whose rules and limits must not change ----


def _sampled_beginning(task: Task) -> dict[str, int]:
    shortcuts, digests = Shortcuts(_sampled_summary, lasting_attributes, 10_000), {}
    for name, value in attributes_of_task(task).items():
        entries = entries_of([Slot("", value)], {}, shortcuts=shortcuts)
        digests[name] = {path: entry.digest for path, entry in entries.items()}
    return _by_attribute(task, digests)


def _sampled_summary(value: Any) -> int | None:
    if id(value) in SCRATCH_OBJECTS or isinstance(value, Task | Future | np.memmap):
        return 0
    if is_output(value):
        return checksum(value.tell())
    if isinstance(value, list | tuple | dict | set | deque) and len(value) > 10_000:
        return len(value)
    if size_of_data(value) > 16 << 20:
        array = numbers_of(value)
        return 0 if array is None else checksum(array.flat[:: array.size // 4096 | 1])
    return None
