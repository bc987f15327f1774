"""The part of ``taskgraph check`` within a job: one checkpoint, and a record of the state in the steps after it.

The first run writes the checkpoint after some steps. It and each run that resumes from there record as many steps
again, and then end their process. `taskgraph.testing.check` compares the records.
"""

from __future__ import annotations

import itertools
import json
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NoReturn, Protocol, runtime_checkable

from taskgraph.config import CheckPlan, from_environment
from taskgraph.core.checkpoints.place import anchored
from taskgraph.core.protocol.verdict import Facts, Unseen
from taskgraph.core.snapshots.samples import Sample, samples_of_result
from taskgraph.core.system.invocation import command_directory, inherited_environment
from taskgraph.ids import TaskId

_MOST_TIMES = 20
"""Once a task has done this multiple of the recorded steps, the check stops waiting for the other tasks."""

PACE = "pace"
"""The file to which the first run adds a byte at the start of each step, so that the check can fit its budget."""

STARTED, KILLED, DONE = "started", "killed", "done"
"""Files that tell that the job has started, that a rank was killed, and which tasks the ranks have recorded in full."""

END = "the end"
"""Stands for the last boundary of a graph in the records of its ranks."""

_jobs = itertools.count(1)


@runtime_checkable
class Observed(Protocol):
    """A loop before a step or at its end: the subject of the point ``state`` (`taskgraph.trace`)."""

    def place(self) -> tuple[TaskId, str]:
        """Return the task, and a text for the step that no other step of this task has."""

    def samples(self) -> Mapping[str, Sample]:
        """Return each value of the state, by path."""

    def copy(self) -> int:
        """Copy the state as a boundary does, and return its size in bytes."""


class CheckRecorder:
    """Records the state of the tasks of one process. An instance is a hook of `taskgraph.trace`.

    Parameters
    ----------
    tasks
        The number of tasks in this process.
    rank
        The number of this process.

    Attributes
    ----------
    is_recording
        Whether the checkpoint exists.
    end
        Called when all tasks have recorded their steps.
    has_ended
        Whether the job has reached its end.
    compares_placements
        Whether runs on several ranks are compared with this one. They need its first epochs and its results too.
    """

    def __init__(self, plan: CheckPlan, tasks: int, rank: int = 0) -> None:
        self._plan, self._tasks = plan, tasks
        self._file = Path(plan.directory, f"{plan.run}.{rank}.json")
        self.is_recording = plan.run > 0
        self.end: Callable[[], object] = self.exit
        self.has_ended = self.compares_placements = False
        self._early: dict[TaskId, dict[str, Mapping[str, Sample]]] = {}
        self._steps: dict[TaskId, int] = {}
        self._records: dict[TaskId, dict[str, Mapping[str, Sample]]] = {}
        self._sizes: dict[TaskId, tuple[int, float]] = {}
        self._results: list[tuple[TaskId, Mapping[str, Sample]]] = []
        self._unit = "step"
        self._pace = Path(plan.directory, PACE) if not (rank or plan.run) else None
        self._own_options = dict(plan.own_options)
        if (place := plan.own_options.get("checkpoint")) is not None:  # as in `with_place_of_command`
            is_of_command = place == from_environment("checkpoint", inherited_environment())
            self._own_options["checkpoint"] = anchored(place, command_directory() if is_of_command else os.getcwd())

    @classmethod
    def of_next_job(cls, plan: CheckPlan | None, tasks: int) -> CheckRecorder | None:
        """Return the recorder of a job that is about to start, or None if this job is not checked."""
        if plan is None or next(_jobs) != plan.job:
            return None
        Path(plan.directory, STARTED).touch()
        return cls(plan, tasks, 0)

    @property
    def wants_checkpoint(self) -> bool:
        """Whether the next boundary shall be written."""
        return not self.is_recording and max(self._steps.values(), default=0) >= self._plan.steps > 0

    def checkpoint_is_written(self) -> None:
        """Begin to record."""
        self.is_recording = True
        self._steps.clear()

    def __call__(self, point: str, subject: object) -> None:
        """Record a loop that has reached a step, or the results of a graph."""
        if point == "state" and isinstance(subject, Observed):
            self.record(*subject.place(), subject.samples, subject.copy)
        elif point == "results" and isinstance(subject, dict):
            self._results += [(task, samples_of_result(one)) for task, one in subject.items() if one is not None]

    def record(
        self, task: TaskId, where: str, samples: Callable[[], Mapping[str, Sample]], copy: Callable[[], int]
    ) -> None:
        """Count a step or an epoch of a task, and record its state if the checkpoint exists."""
        self._unit = where.partition(" ")[0]
        if not self._plan.steps:
            self.end()
        steps = self._steps.get(task, 0) + 1
        if self._pace is not None and steps > max(self._steps.values(), default=0):
            with self._pace.open("ab") as file:
                file.write(b".")
        self._steps[task] = steps
        if not self.is_recording:
            if self.compares_placements:
                self._early.setdefault(task, {})[where] = samples()
            return
        if steps <= self._plan.steps + 1:
            self._records.setdefault(task, {})[where] = samples()
        if steps == 1 and not self._plan.run:
            began = time.monotonic()
            self._sizes[task] = copy(), time.monotonic() - began
        done = sum(one > self._plan.steps for one in self._steps.values())
        awaits_results = self.has_ended and self.compares_placements
        if (done == self._tasks and not awaits_results) or steps > _MOST_TIMES * self._plan.steps:
            self.end()

    def write(
        self,
        *,
        uses_steps: bool = False,
        gaps: Sequence[str] = (),
        facts: Facts | None = None,
        unseen: Unseen | None = None,
        internals: Mapping[str, int] | None = None,
    ) -> None:
        """Write the record. The arguments become fields of `taskgraph.testing.check.CheckRecord`."""
        record = {
            "has_checkpoint": self.is_recording,
            "steps": max(self._steps.values(), default=0),
            "unit": self._unit,
            "records": self._records,
            "early": self._early,
            "has_ended": self.has_ended,
            "results": self._results,
            "sizes": self._sizes,
            "uses_steps": uses_steps,
            "gaps": gaps,
            "facts": facts or {},
            "unseen": unseen or Unseen(),
            "internals": internals or {},
            "own_options": self._own_options,
            "modules": [name for name in list(sys.modules) if "." not in name and name not in sys.stdlib_module_names],
        }
        self._file.write_text(json.dumps(record), encoding="utf-8")

    def exit(self) -> NoReturn:
        """Write the record, and end this process. Nothing behind the job runs."""
        self.write()
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
        os._exit(0)
