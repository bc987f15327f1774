"""Describe how a task begins, so that a job can tell its own checkpoints from those of another job of its name."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping
from contextlib import suppress

from taskgraph.graph.audit import FIRST_TASKS
from taskgraph.graph.shared_generators import SharedGenerators
from taskgraph.graph.task_digests import TaskDigests
from taskgraph.ids import TaskId
from taskgraph.snapshots.definition import JobDefinition
from taskgraph.state.adapter import load_adapters
from taskgraph.state.digest import checksum
from taskgraph.tasks.framework import Framework
from taskgraph.tasks.task import Task


def beginning_of(task: Task) -> dict[str, int]:
    """Return a checksum of each attribute of a task whose `init` has just returned, and one of its class."""
    found = {"__class__": checksum(type(task).__qualname__)}
    with suppress(Exception):  # it reads objects of any library, which the job itself may never save
        load_adapters()
        found |= {name: checksum(sorted(one.items())) for name, one in TaskDigests(task, (), ()).of_all().items()}
    return found


def of_first_tasks() -> Callable[[Task], dict[str, int]]:
    """Return `beginning_of` for the first few tasks that it gets. It takes no time for the others, and is empty."""
    count = itertools.count()
    return lambda task: beginning_of(task) if next(count) < FIRST_TASKS else {}


def beginning_of_copy(definition: JobDefinition, variables: Mapping[str, object], task_id: TaskId) -> dict[str, int]:
    """Build a task only to return `beginning_of`. The generators among the program's `variables` stay as they are."""
    load_adapters()
    # The job builds the task again, and then reports an error with the task and the traceback.
    with SharedGenerators(variables, with_libraries=True).preserved(), suppress(Exception):
        if isinstance(task := definition.build(task_id), Task):
            framework = Framework(task_id, definition.config.num_tasks, True, lambda status: None)
            definition.wrap(task_id, task).init(framework)
            return beginning_of(task)
    return {}
