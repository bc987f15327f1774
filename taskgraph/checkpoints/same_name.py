"""Give each job of a program checkpoints of its own, also if several of its jobs have the same name.

A program that is started again starts its jobs again. Each has to find its own state: the first job must not resume
from what the second one has written. `taskgraph.protocol.job_numbers` has the rules.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

from taskgraph.checkpoints.beginning import differences
from taskgraph.checkpoints.candidates import ask, difference
from taskgraph.checkpoints.place import anchored
from taskgraph.checkpoints.store import CheckpointStore
from taskgraph.config import Config
from taskgraph.errors import TaskgraphError
from taskgraph.ids import TaskId
from taskgraph.protocol.checkpoints import Manifest, Survey, in_order
from taskgraph.protocol.job_numbers import choose_number, needs_comparison
from taskgraph.snapshots.definition import Conclude
from taskgraph.system.invocation import command_directory

log = logging.getLogger(__name__)

_LONGEST = 50
"""How much of a name is left if a number follows."""


class _Finished(NamedTuple):
    number: int
    epochs: int | None


class SavedJob(NamedTuple):
    """The newest checkpoint of the job with a number, and how its first task began."""

    number: int
    manifest: Manifest
    is_finished: bool
    began: Mapping[str, int]


@dataclass(slots=True)
class _Jobs:
    """What this process knows of the jobs of one name.

    Attributes
    ----------
    finished
        Those that it has finished.
    surveys
        The checkpoints of jobs that earlier runs have finished, by number. Each trial of a sweep would read them again.
    """

    finished: list[_Finished] = field(default_factory=list)
    surveys: dict[int, Survey] = field(default_factory=dict)

    def in_the_way_of(self, epochs: int | None) -> list[_Finished]:
        """Return the finished jobs that one with so many epochs does not extend."""
        return [one for one in self.finished if epochs is None or one.epochs is None or epochs <= one.epochs]


_finished: dict[tuple[str | None, str], _Jobs] = {}
"""By place of the checkpoints and name."""


def identity_of(config: Config) -> tuple[str | None, str]:
    """Return the place and the name of a job, which are the same before and after a change of directory."""
    return config.checkpoint and anchored(config.checkpoint, command_directory()), config.name


def numbered(config: Config) -> Config:
    """Return the options of a job that is about to start. Its name gets a number if an earlier job has used it.

    A job that did not finish, and is started again, keeps its name. So does one that gives a finished job more epochs.
    """
    return config if config.checkpoint is None else JobNumber(config).config


class JobNumber:
    """The number of a job with checkpoints that is about to start. It is its position, until `choose` is called."""

    def __init__(self, config: Config) -> None:
        self._given = config
        self._jobs = _finished.setdefault(identity_of(config), _Jobs())
        self._number = self._position = 1 + len(self._jobs.in_the_way_of(config.epochs))
        self._used = {one.number for one in self._jobs.finished}

    @property
    def config(self) -> Config:
        """The options of the job, with the number in its name."""
        name = self.name(self._number)
        return self._given if name == self._given.name else replace(self._given, name=name)

    def finish(self) -> None:
        """Note that the job has finished."""
        self._jobs.finished.append(_Finished(self._number, self._given.epochs))

    def choose(self, beginning_of: Callable[[TaskId], Mapping[str, int]], share: slice, conclude: Conclude) -> Config:
        """Look for the checkpoints that began as this job does, and return `config`. All ranks call this together.

        Parameters
        ----------
        beginning_of
            Builds a task, and returns the checksum of each attribute.
        share
            Selects the tasks that this rank compares.
        """
        existing, manifests = conclude(None, lambda _: self._candidates())
        equal = set() if manifests is None else set(manifests)
        for task in range(self._given.num_tasks)[share]:
            if equal:
                own = beginning_of(task)
                equal = {number for number in equal if self._began_with(own, number, manifests[number], task)}
        equal = conclude(equal, lambda each: set.intersection(*each))
        self.take(choose_number(self._position, equal, existing, self._used))
        if not equal and self._position in self._used and self._position in (manifests or ()) and not share.start:
            log.warning(
                "job %r starts from the beginning as %r: its tasks have different initial values from those of the "
                "earlier, shorter job. To continue that job, make the builder and init produce the same values, and "
                "seed their random numbers",
                self._given.name,
                self.config.name,
            )
        return self.config

    def take(self, number: int) -> Config:
        """Give the job a number, and return `config`."""
        self._number = number
        self._jobs.surveys.pop(number, None)
        return self.config

    def saved_jobs(self) -> Iterator[SavedJob]:
        """Yield the jobs whose checkpoints this one may take, for a job that chooses by its own rules."""
        for number in sorted(self._numbers()[1]):
            if (survey := self._survey(number)) is not None and survey.complete:
                newest = in_order(survey.complete, frozenset())[0]
                yield SavedJob(number, newest, newest.origin in survey.finished, self._beginning(number, newest, 0))

    def _numbers(self) -> tuple[set[int], set[int]]:
        """Return the numbers that have checkpoints, and those of them that no finished job of this run holds."""
        existing = set[int]()
        with suppress(TaskgraphError):  # the job says what is wrong with the store
            store = self._store(1)
            pattern = re.compile(re.escape(self._given.name[:_LONGEST]) + r"\.job([1-9][0-9]*)")
            existing = {1, *(int(one[1]) for one in map(pattern.fullmatch, ask(store, store.other_jobs)) if one)}
        return existing, existing - {one.number for one in self._jobs.in_the_way_of(self._given.epochs)}

    def _candidates(self) -> tuple[set[int], dict[int, Manifest] | None]:
        """Return the numbers that have checkpoints, and the newest of each to compare with. None: there is no need."""
        existing, free = self._numbers()
        if free <= {self._position} - self._used:
            return existing, None
        newest, resumable = {}, set()
        for number in free:
            if (survey := self._survey(number)) is not None and survey.complete:
                newest[number] = in_order(survey.complete, frozenset())[0]
                if in_order(survey.complete, survey.finished, self._given.epochs):
                    resumable.add(number)
        if not needs_comparison(self._position, newest.keys(), resumable, self._used):
            return existing, None
        return existing, {number: one for number, one in newest.items() if difference(one, self._given) is None}

    def _survey(self, number: int) -> Survey | None:
        survey = self._jobs.surveys.get(number)
        with suppress(TaskgraphError):
            store = self._store(number)
            survey = survey or ask(store, store.survey)
            if survey.complete and not in_order(survey.complete, survey.finished):
                self._jobs.surveys[number] = survey
        return survey

    def _began_with(self, own: Mapping[str, int], number: int, manifest: Manifest, task: TaskId) -> bool:
        """Return whether a task of a checkpoint began as this one. Earlier releases have left only the position."""
        saved = self._beginning(number, manifest, task)
        return not differences(own, saved) if saved else number == self._position

    def _beginning(self, number: int, manifest: Manifest, task: TaskId) -> Mapping[str, int]:
        def read(store: CheckpointStore) -> Mapping[str, int]:
            with store.open_task(manifest, task) as reader:
                return dict(reader.head.began)

        with suppress(TaskgraphError):
            store = self._store(number)
            return ask(store, partial(read, store))
        return {}

    def name(self, number: int) -> str:
        """Return the name of the job with a number."""
        return self._given.name if number == 1 else f"{self._given.name[:_LONGEST]}.job{number}"

    def _store(self, number: int) -> CheckpointStore:
        assert self._given.checkpoint is not None
        trusting = self._given.resume == "require"
        return CheckpointStore(self._given.checkpoint, self.name(number), trusting=trusting, patience_s=0)
