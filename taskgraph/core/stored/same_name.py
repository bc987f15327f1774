"""Give each job checkpoints of its own, also if several jobs have the same name.

This module collects the evidence, from the store and from what this process has started so far. `choice` and `trials`
have the rules.
"""

from __future__ import annotations

import os
import re
import secrets
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

from taskgraph.config import Config
from taskgraph.core.checkpoints.beginning import TaskDifferences, differences
from taskgraph.core.checkpoints.heartbeat import wait_for_rescue
from taskgraph.core.checkpoints.inputs import declares_inputs
from taskgraph.core.checkpoints.place import anchored
from taskgraph.core.checkpoints.series import StoreMark, repeats_mark, why_requeued
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.time_limits import ask
from taskgraph.core.definition import Conclude, FactSource
from taskgraph.core.protocol.checkpoints import Manifest, Name, Survey, in_order, inputs_of
from taskgraph.core.protocol.job_facts import JobFacts, JobNote, LatestRun, ReadValue
from taskgraph.core.stored import wording
from taskgraph.core.stored.choice import choose_number, reasons_to_keep, resembles_another
from taskgraph.core.stored.comparison import (
    compare_facts,
    compare_files,
    compare_options,
    is_of_series,
    other_tasks,
    parameters_of,
)
from taskgraph.core.stored.differences import Certainty, Differences, JobDifference, JobPart, Phrase, replaced
from taskgraph.core.stored.job_files import JobFiles
from taskgraph.core.stored.repeats import read_repeats
from taskgraph.core.stored.stored_job import Distinction, StoredJob
from taskgraph.core.system import invocation
from taskgraph.core.system.file_use import FILE_USE
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.errors import CheckpointDamaged, CheckpointTooNew, CheckpointUnavailable, TaskgraphError, UsageError
from taskgraph.ids import TaskId

_LONGEST = 50
"""The length to which a name is cut to make room for its number."""


class _Started(NamedTuple):
    """A job that this process has run, and the values of the driver that it has changed."""

    number: int
    position: int
    epochs: int | None
    is_finished: bool
    changed: Collection[str]


@dataclass(slots=True)
class _Jobs:
    """What this process knows of the jobs of one name.

    Attributes
    ----------
    surveys, beginnings
        Caches of the finished jobs' checkpoints, and of how their first tasks began. Each trial of a sweep reads all.
    """

    started: list[_Started] = field(default_factory=list)
    has_skipped: bool = False
    surveys: dict[int, Survey] = field(default_factory=dict)
    beginnings: dict[tuple[int, Name], Mapping[str, int]] = field(default_factory=dict)


_known: dict[tuple[str | None, str], _Jobs] = {}
"""The jobs of this process, by the place of their checkpoints and their name."""


def identity_of(config: Config) -> tuple[str | None, str]:
    """Return the place and the name of a job, which are the same before and after a change of directory."""
    return config.checkpoint and anchored(config.checkpoint, invocation.command_directory()), config.name


def numbered(config: Config) -> Config:
    """Return a job's options with the numbered name that it would get from the order of the program alone."""
    return config if config.checkpoint is None else JobNumber(config).config


def _record_run(first: CheckpointStore, jobs: tuple[str, ...], has_skipped: bool, program: JobNote | None) -> None:
    run, known = LatestRun(jobs, has_skipped, program), first.records.latest_run()
    if run != (known if known.jobs else LatestRun((first.job,))):  # most names stand for one job, and need no record
        first.records.put_latest_run(run)


def _with_other_stamps(then: JobFacts, now: JobFacts) -> dict[str, ReadValue]:
    """Return the stored values that differ from the current ones only in a time stamp or a job id."""
    pairs = ((name, old, now.values.get(name, old)) for name, old in then.values.items() if name not in now.unread)
    return {name: old for name, old, new in pairs if old.exact != new.exact and not new.differs_from(old)}


def _mapped_and_read(paths: Collection[str], evidence: FactSource) -> list[str]:
    """Return those of some files that the tasks read through a mapped array, as a message shows them."""
    read = evidence.mappings_read() if paths else ()
    return [invocation.shown(path) for path in sorted(paths) if os.path.realpath(path) in read]


class JobNumber:
    """Finds the number under which a job is stored, and compares the job with the stored one of that number.

    Until `choose` or `take` is called, the number is the next one after the jobs that this process has finished.

    Attributes
    ----------
    facts
        The facts that the job's manifests will contain, or None before `describe`.
    why_new
        If the job keeps the stored job at its position and takes another number, the reason. Only the root has it.
    repeats
        The origin of that kept job, if the current series has finished it with the same inputs.
    files
        The files of the stored job, once the root has compared them.
    """

    def __init__(self, config: Config) -> None:
        self._given = config
        self._jobs = _known.setdefault(identity_of(config), _Jobs())
        self._own = {one.number: one for one in self._jobs.started}
        self._number = 1 + sum(one.is_finished for one in self._own.values())
        self._position = 1 + max((one.position for one in self._jobs.started), default=0)
        self._evidence: FactSource | None = None
        self._other_tasks: dict[Name, Differences] = {}
        self.facts: JobFacts | None = None
        self.why_new = self.repeats = ""
        self.files: JobFiles | None = None

    @property
    def config(self) -> Config:
        """The options of the job, with the number in its name."""
        name = self.name(self._number)
        return self._given if name == self._given.name else replace(self._given, name=name)

    @property
    def has_skipped(self) -> bool:
        """Whether the driver has left out the first jobs of this name. Only the root knows that."""
        return self._jobs.has_skipped

    @property
    def place_in_program(self) -> str:
        """A key for the job that is the same in each run of its command, whatever number the job gets."""
        return " ".join([self._given.name, str(self._position), *(self.facts or JobFacts()).command.values()])

    @property
    def repeats_mark(self) -> StoreMark:
        """The file with the `Repeats` of this program."""
        return repeats_mark(anchored(str(self._given.checkpoint), os.getcwd()), (self.facts or JobFacts()).series)

    def name(self, number: int) -> str:
        """Return the name of the job with a number."""
        return self._given.name if number == 1 else f"{self._given.name[:_LONGEST]}.job{number}"

    def describe(self, evidence: FactSource, conclude: Conclude) -> None:
        """Let the root collect the facts. All ranks call this together, before `choose` or `take`."""

        def collect(_: object) -> JobFacts:
            if paths := _mapped_and_read(FILE_USE.lost, evidence):
                why = wording.lost_state(paths)
                raise UsageError(f"job {self._given.name!r} cannot start: {why}. Then run the program again")
            series = ""
            if evidence.mark is not None:
                with self._reading():
                    series = ask(self._store(1), evidence.mark.read) or secrets.token_hex(8)
            return replace(evidence.facts(), position=self._position, series=series)

        self._evidence, self.facts = evidence, conclude(None, collect)

    def choose(
        self,
        conclude: Conclude,
        beginning_of: Callable[[TaskId], Mapping[str, int]] | None = None,
        share: slice = slice(None),
    ) -> Config:
        """Find out which stored job this one is, and return `config`. All ranks call this together.

        Parameters
        ----------
        beginning_of
            Builds a task, and returns the checksum of each attribute. None if the program has no tasks of its own.
        share
            Selects the tasks that this rank compares. The root's share includes task 0.
        """
        jobs: dict[int, StoredJob] = {}

        def to_compare(_: object) -> dict[int, Manifest]:
            jobs.update(self.stored_jobs())
            return {number: jobs[number].manifest for number in self._in_question(jobs)}

        manifests, first, found = conclude(None, to_compare), dict[str, int](), dict[int, TaskDifferences]()
        for task in range(self._given.num_tasks)[share]:
            undecided = [number for number in manifests if not found.get(number, TaskDifferences()).names]
            if beginning_of is None or not undecided:
                break
            own = beginning_of(task)
            first = first or dict(own)
            for number in undecided:
                saved = self.beginning(number, manifests[number], task)
                is_vouched = declares_inputs(self._given.inputs) or is_of_series(manifests[number], self.facts)
                if saved and any(new := differences(own, saved, counts_noise=not is_vouched)):
                    found[number] = new

        def choose(of_ranks: list[dict[int, TaskDifferences]]) -> tuple[int, int]:
            same = TaskDifferences()
            for number in manifests:
                of_job = [one[number] for one in of_ranks if number in one]
                jobs[number] = self.with_tasks(jobs[number], max(of_job, key=lambda one: bool(one.names), default=same))
            return self._choose_among(jobs, first)

        number, self._position = conclude(found, choose)
        self.facts = self.facts and replace(self.facts, position=self._position)
        return self.take(number)

    def with_tasks(self, job: StoredJob, tasks: TaskDifferences) -> StoredJob:
        """Add what differs between the tasks of this job and those of a stored one, and remember it for `compare`."""
        found = self._other_tasks[job.manifest.name] = tuple(other_tasks(*tasks))
        return job.with_more(found)

    def take(self, number: int) -> Config:
        """Give the job a number, and return `config`."""
        self._number = number
        self._jobs.surveys.pop(number, None)
        return self.config

    def recorder(self) -> Callable[[JobNote | None], None]:
        """Return a function that stores the `LatestRun` of the job's name, given its field ``program``."""
        numbers = dict.fromkeys([*(one.number for one in self._jobs.started), self._number])
        return partial(_record_run, self._store(1), tuple(map(self.name, numbers)), self._jobs.has_skipped)

    def end(self, *, is_finished: bool, changed: Collection[str]) -> None:
        """Note that the job has run, and which values of the driver it has changed."""
        self._jobs.started.append(_Started(self._number, self._position, self._given.epochs, is_finished, changed))

    def compare(self, job: StoredJob) -> StoredJob:
        """On the root, complete the comparison with the stored job that has been chosen."""
        then, now = job.manifest.facts, self.facts
        if now is None:
            return job
        job = self._with_facts(self._number, job).with_more(self._other_tasks.get(job.manifest.name, ()))
        if then is not None and then.batch_job == now.batch_job and then.restarts < now.restarts:
            job = replace(job, is_requeued=bool(why_requeued(str(self._given.checkpoint))))
        if then is None or not job.is_of_use or self._given.needs.calls_engine:
            return job
        if not self._jobs.started:
            self._jobs.has_skipped = job.position > 1
        job = self._with_files(job, then, now)
        if job.is_finished and job.manifest.name not in self._other_tasks:  # it was written since `choose`
            job = job.with_more([JobDifference(JobPart.RECORDS, "its tasks", Phrase.NOT_COMPARED, Certainty.UNKNOWN)])
        return job

    def _with_files(self, job: StoredJob, then: JobFacts, now: JobFacts) -> StoredJob:
        assert self._evidence is not None
        store, origin = self._store(self._number), job.manifest.origin
        files = self.files = JobFiles.of(store, job.manifest, os.getcwd(), dict(FILE_USE.sources().values()))
        job = compare_files(job, now, files)
        if job.lost_outputs:
            repeats = ask(store, partial(read_repeats, self.repeats_mark))
            is_recomputed = repeats.for_outputs.get(store.job, origin) != origin
            job = replace(job, is_cleared=job.is_cleared or repeats.is_cleared, is_recomputed=is_recomputed)
        paths = _mapped_and_read(files.lost(is_finished=job.is_finished), self._evidence)
        job = job.with_more(JobDifference(JobPart.LOST_STATE, path, Phrase.CHANGED) for path in paths)
        stamped = _with_other_stamps(then, now)
        if stamped and files.during.outputs and not self._given.needs.saves_process:  # a loop restores its paths
            moved = self._evidence.moved_outputs(stamped, files.during.outputs)
            job = job.with_more(replaced(JobPart.OUTPUT_NAMES, *one) for one in moved)
        return job

    # ---- the root's part of the choice ----

    def stored_jobs(self) -> dict[int, StoredJob]:
        """Return the jobs that this one might take, by number. Their tasks have not been compared."""
        jobs = {}
        for number in self._numbers():
            if self._may_take(number) and (survey := self._survey(number)) is not None and survey.complete:
                newest = in_order(survey.complete, frozenset())[0]
                job = compare_options(newest, self._given, is_finished=newest.origin in survey.finished)
                # A job that this process has finished can only be continued.
                goes_on = job.is_shorter or (newest.was_shut_down and self._given.resume == "require")
                if number not in self._own or not job.is_finished or goes_on:
                    jobs[number] = self._with_facts(number, replace(job, position=number))
        return jobs

    def _may_take(self, number: int) -> bool:
        own = self._own.get(number)
        is_longer = own is not None and own.epochs is not None and (self._given.epochs or 0) > own.epochs
        return own is None or not own.is_finished or is_longer or self._given.resume == "require"

    def _with_facts(self, number: int, job: StoredJob) -> StoredJob:
        own = self._own.get(number)
        job = compare_facts(job, self.facts or JobFacts(), own.changed if own else ())
        return replace(job, position=self._position) if own and own is self._jobs.started[-1] else job

    def _in_question(self, jobs: Mapping[int, StoredJob]) -> Collection[int]:
        """Return the jobs whose tasks have to be compared. That costs a further call of each ``init``."""
        if not any(job.is_of_use for job in jobs.values()):
            return ()
        (number, job), *others = jobs.items()
        is_plain_resume = not others and not job.is_finished and job.position == self._position
        if is_plain_resume and self._distinction(number, job) is None:
            saved = self._parameters_of(number, job)
            if all(saved.items() <= one.items() for one in self._history()):
                return ()
        return jobs.keys()

    def _choose_among(self, jobs: dict[int, StoredJob], first_task: Mapping[str, int]) -> tuple[int, int]:
        """Return the number and the position of this job."""
        for last in self._jobs.started[-1:]:
            found = None if last.is_finished or last.number in jobs else self._survey(last.number)
            if found is not None and (found.damaged or found.too_new):  # a retry must not ignore such checkpoints
                return last.number, last.position
        taken = {number for number, one in self._own.items() if one.is_finished} | jobs.keys()
        for number, job in list(jobs.items()):
            if job.position != self._position and not self._has_parameters(number, job):
                del jobs[number]
            elif job.parameters or job.lengths:
                distinction = self._distinction(number, job) or self._rival(number, job, first_task)
                jobs[number] = replace(job, distinction=distinction)
        choice = choose_number(self._position, jobs, taken)
        if choice.kept is not None:
            self._leave_alone(choice.kept, jobs[choice.kept], choice.number)
        goes_on = choice.number in jobs and choice.number in self._own
        return choice.number, self._own[choice.number].position if goes_on else self._position

    def _leave_alone(self, number: int, job: StoredJob, own_number: int) -> None:
        """Note that this job keeps the stored one at its position, and takes another number."""
        store = self._store(number)
        self.why_new = wording.why_kept(job, store.job, reasons_to_keep(job), f"{store.url}/{self.name(own_number)}")
        if job.is_finished and job.is_interrupted and not job.select(JobPart.INPUTS):
            self.repeats = job.manifest.origin
        if number in self._own and not job.is_finished:
            with suppress(TaskgraphError):
                ask(store, partial(store.records.put_note, job.manifest.origin, "passed", JobNote(is_passed=True)))

    def _has_parameters(self, number: int, job: StoredJob) -> bool:
        """Return False for a job that only its position identifies, such as a pool or one of an early release."""
        facts = job.manifest.facts
        return bool(
            (facts and facts.values) or declares_inputs(job.manifest.inputs) or self.beginning(number, job.manifest, 0)
        )

    def _distinction(self, number: int, job: StoredJob) -> Distinction | None:
        """Return the evidence that a stored job with other parameters is another job, or None if it may be an edit."""
        then, now = job.manifest.facts, self.facts
        if number in self._own and (job.is_finished or not invocation.is_interactive()):
            return Distinction.SAME_PROGRAM
        if job.is_finished or then is None or now is None:
            return None
        notes = []
        with self._reading():
            store = self._store(number)
            notes = ask(store, partial(store.records.notes, job.manifest.origin))
        batch_runs = {(then.batch_job, then.restarts), *(note.resumed_by for note in notes)}
        if now.batch_job and (now.batch_job, now.restarts) in batch_runs and job.select(JobPart.COMMAND):
            return Distinction.SAME_BATCH_JOB
        return Distinction.PASSED_OVER if any(note.is_passed for note in notes) else None

    def _rival(self, number: int, job: StoredJob, first_task: Mapping[str, int]) -> Distinction | None:
        """Return the evidence that an unfinished job is another one, if the history has a better match for this job."""
        config = self._given
        if job.is_finished or self.facts is None:
            return None
        own = parameters_of(config.num_tasks, inputs_of(config), self.facts, first_task)
        if config.epochs is not None and job.manifest.name.boundary > config.epochs:  # otherwise they may differ
            own["epochs"] = config.epochs
        has_rival = resembles_another(own, self._parameters_of(number, job), self._history())
        return Distinction.BETTER_MATCH if has_rival else None

    def _parameters_of(self, number: int, job: StoredJob) -> dict[str, int]:
        last = job.manifest
        found = parameters_of(last.num_tasks, last.inputs, last.facts or JobFacts(), self.beginning(number, last, 0))
        return found | {"epochs": last.epochs or 0}

    # ---- the store ----

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """Ignore the errors that the job will meet again and report. Any other could make it start afresh.

        An object store may refuse a single request, for example while its credentials are renewed.
        """
        try:
            yield
        except (CheckpointDamaged, CheckpointTooNew):
            pass
        except TaskgraphError as error:
            if self._given.resume != "never" and (
                isinstance(error, CheckpointUnavailable) or self._store(1).files.has_objects
            ):
                raise

    def _numbers(self) -> list[int]:
        pattern, names = re.compile(re.escape(self._given.name[:_LONGEST]) + r"\.job([1-9][0-9]*)"), []
        with self._reading():
            store = self._store(1)
            names = ask(store, store.other_jobs)
        return sorted({1, *(int(one[1]) for one in map(pattern.fullmatch, names) if one)})

    def _survey(self, number: int) -> Survey | None:
        if (survey := self._jobs.surveys.get(number)) is None:
            with self._reading():
                store = self._store(number)
                attempt = SupervisedAttempt.of(self._given.supervised)
                if attempt is None or not attempt.number:  # a later attempt inherits the snapshots instead
                    wait_for_rescue(store)
                survey = ask(store, store.survey)
                if survey.complete and not in_order(survey.complete, survey.finished):
                    self._jobs.surveys[number] = survey
        return survey

    def _history(self) -> list[Mapping[str, int]]:
        found = []
        with self._reading():
            found += [one for store in map(self._store, self._numbers()) for one in ask(store, store.records.history)]
        return found

    def beginning(self, number: int, manifest: Manifest, task: TaskId) -> Mapping[str, int]:
        """Return the digests of how a task of a stored job began, or an empty mapping if they cannot be read."""

        def read(store: CheckpointStore) -> Mapping[str, int]:
            with store.open_task(manifest, task) as reader:
                return dict(reader.head.began)

        known = self._jobs.beginnings if task == 0 else {}
        if (number, manifest.name) not in known and task < manifest.num_tasks:
            with self._reading():
                store = self._store(number)
                known[number, manifest.name] = ask(store, partial(read, store))
        return known.get((number, manifest.name), {})

    def _store(self, number: int) -> CheckpointStore:
        assert self._given.checkpoint is not None
        trusting = self._given.resume == "require"
        patience_s = 0 if self._given.resume == "never" else self._given.checkpoint_timeout_s
        return CheckpointStore(self._given.checkpoint, self.name(number), trusting=trusting, patience_s=patience_s)
