"""Seed the global generators of random numbers before each call of a task, for the option ``random_streams``.

The seed depends only on the job's seed and on which call it is. So no state of a generator has to be saved, or
exchanged when the processors of several tasks take turns.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from typing import Any, TypeVar

from taskgraph.core.tasks.context import Context
from taskgraph.core.tasks.framework import Framework
from taskgraph.core.tasks.task import Task
from taskgraph.ids import Epoch, TaskId
from taskgraph.state import random_state
from taskgraph.state.adapter import load_adapters

_Result = TypeVar("_Result")

generators_lock = threading.RLock()
"""`taskgraph.testing.run` runs ranks as threads, which share the generators."""


def seed_of(key: tuple[int | str, ...]) -> int:
    """Return the seed for a key."""
    return int.from_bytes(blake2b(repr(key).encode(), digest_size=16).digest(), "little")


def call_apart(key: tuple[int | str, ...], function: Callable[[], _Result]) -> _Result:
    """Do the same as `call_seeded`, and leave the generators as they were."""
    with generators_lock:
        load_adapters()
        with random_state.preserved():
            return call_seeded(key, function)


def call_seeded(key: tuple[int | str, ...], function: Callable[..., _Result], *arguments: Any) -> _Result:
    """Seed all global generators from a key, and call a function."""
    with generators_lock:
        load_adapters()
        random_state.seed_all(seed_of(key))
        return function(*arguments)


def build_seeded(seed: int, build: Callable[[TaskId], object], task_id: TaskId) -> object:
    """Build a task. Its constructor may draw numbers too."""
    return call_seeded((seed, task_id, "build"), build, task_id)


class SeededTask(Task):
    """Passes the engine's calls on to a task, each with its own seed."""

    def __init__(self, seed: int, task_id: TaskId, task: Task) -> None:
        self._key = seed, task_id
        self._task = task

    def init(self, framework: Framework) -> None:
        """Set the task up."""
        call_seeded((*self._key, "init"), self._task.init, framework)

    def set_epoch(self, ctx: Context, epoch: Epoch) -> None:
        """Let the task compose an epoch, and give each of its processors a seed."""
        call_seeded((*self._key, epoch), self._task.set_epoch, ctx, epoch)
        for processor in ctx.composed():  # the next `compose` replaces the function, so none is wrapped twice
            processor.compute = partial(call_seeded, (*self._key, epoch, processor.index), processor.compute)

    def exit(self) -> object:
        """Let the task clean up, and return its result."""
        return call_seeded((*self._key, "exit"), self._task.exit)
