"""What the jobs of all graphs have in common: `taskgraph.Job`, and the ready-made ones."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from typing import Any

from taskgraph.config import from_environment
from taskgraph.core.base_job import BaseJob
from taskgraph.core.definition import Encoded, JobDefinition
from taskgraph.core.protocol.pulse import OwnProgress
from taskgraph.core.stored.after_job import PROGRAM_END
from taskgraph.core.system.launcher import Launched
from taskgraph.core.system.once import shared_logger
from taskgraph.core.tasks.linkage import Linkage
from taskgraph.core.watch.console.reporter import Reporter
from taskgraph.graph.placing import Place, Placing, Weights
from taskgraph.ids import TaskId

_NOT_STARTED = (
    "job.is_main is False in every process until start() has returned. To do something once at the start, call "
    "ctx.on_commit in epoch 0 of task 0"
)

log = shared_logger(__name__)

before_start: list[Callable[[GraphJob], None]] = []
"""Called with each job that is about to start. ``taskgraph replay`` takes over there."""
started: list[str] = []
"""The names of the jobs that this program has started."""


class GraphJob(BaseJob):
    """A graph's job, without the methods that define its tasks. Its runs read its settings, and leave their results."""

    _encoded: Mapping[TaskId, Encoded] | None = None
    _results: list[Any] | None = None
    _is_main: bool | None = None
    _refusal = ""
    _position = 0

    def __init__(
        self, name: str, num_tasks: int, *, weights: Weights | None = None, place: Place | None = None, **options: Any
    ) -> None:
        super().__init__(name, num_tasks, **options)
        self._has_seed = options.get("seed") is not None or from_environment("seed", os.environ) is not None
        self._linkages: dict[str, Linkage] = {}
        self._placing = None if weights is None and place is None else Placing(self._config.num_tasks, weights, place)

    @property
    def is_main(self) -> bool:
        """Whether the job has finished, and this is the one process that should print or store its results."""
        PROGRAM_END.knows_main = True
        if self._is_main is None:
            self._is_main = False
            log.warning(_NOT_STARTED)
        return self._is_main

    def _program_for_replay(self, file_format: int) -> JobDefinition:
        """Return the job that a replay has recorded. A ready-made graph overrides this if its channels change."""
        return self._program()

    def _own_progress(self, epochs: int) -> OwnProgress | None:
        """Return the count for the progress line and ``--hang-timeout``, given the number of finished epochs.

        A ready-made graph overrides this; None means that epochs are counted. Any thread of any rank may call it, even
        before the tasks are built, so it must neither block nor raise. The line shows the answer of task 0's rank, and
        the supervisor gets that of the first rank on its machine that runs a task.
        """
        return None

    def _reporter(self, launched: Launched | None) -> Reporter:
        return Reporter(self._config, launched, own_progress=self._own_progress)

    def _before_start(self) -> None:
        for call in before_start:
            call(self)
        self._position = len(started)
        started.append(self._config.name)
