"""Decide which backups must be built in advance, and retry the `init` of a task that is being taken over."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

from taskgraph.core.system.once import shared_logger
from taskgraph.core.tasks.task import Task
from taskgraph.errors import EpochAborted
from taskgraph.ids import TaskId

log = shared_logger(__name__)

_Built = TypeVar("_Built")

RETRY_S = 20.0
"""For how long `init` is retried after its first ``OSError``, in seconds."""
_FIRST_PAUSE_S, _POLL_S = 0.25, 0.05


def overrides_became_backup(task: object) -> bool:
    """Return whether a task, or a class of tasks, wants to know when it becomes a backup."""
    method = getattr(task, "became_backup", None)
    return getattr(method, "__func__", method) is not Task.became_backup


def any_overrides_became_backup(base: type = Task) -> bool:
    """Return whether any task class that this process has defined overrides ``became_backup``."""
    return overrides_became_backup(base) or any(map(any_overrides_became_backup, type.__subclasses__(base)))


def build_patiently(task: TaskId, build: Callable[[], _Built], is_current: Callable[[], bool]) -> _Built:
    """Build a task that another rank has built before, and retry if the filesystem fails temporarily.

    Raises
    ------
    OSError
        It still fails after `RETRY_S`.
    EpochAborted
        `is_current` has returned False: the generation is over.
    """
    pause_s, deadline = _FIRST_PAUSE_S, None
    while True:
        try:
            return build()
        except OSError as error:
            if deadline is None:
                deadline = time.monotonic() + RETRY_S
                log.warning(
                    "init of task %d failed with %s: %s; retrying for %g s", task, type(error).__name__, error, RETRY_S
                )
            elif time.monotonic() >= deadline:
                raise
        retry_at, pause_s = min(time.monotonic() + pause_s, deadline), 2 * pause_s
        while time.monotonic() < retry_at:
            if not is_current():
                raise EpochAborted
            time.sleep(_POLL_S)
