"""Give each job checkpoints of its own, also if several jobs have the same name.

This module collects the evidence, from the store and from what this process has started so far. `choice` has the rules.
"""

from __future__ import annotations

import itertools
import logging
import os
import re
import secrets
import sys
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import field, replace
from functools import cached_property, partial

from taskgraph.config import Config
from taskgraph.core.checkpoints import claims
from taskgraph.core.checkpoints.beginning import ENTROPY, TaskDifferences
from taskgraph.core.checkpoints.heartbeat import wait_for_rescue
from taskgraph.core.checkpoints.inputs import declares_inputs
from taskgraph.core.checkpoints.place import anchored
from taskgraph.core.checkpoints.series import StoreMark, repeats_mark, why_requeued
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.time_limits import ask
from taskgraph.core.definition import Conclude, FactSource
from taskgraph.core.protocol.attempts import are_of_one_run
from taskgraph.core.protocol.checkpoints import Manifest, Name, Survey, in_order
from taskgraph.core.protocol.job_facts import COMMAND_LINE, FreshStart, JobFacts, JobNote, LatestRun, ReadValue
from taskgraph.core.stored import wording
from taskgraph.core.stored.choice import LITTLE_WORK_S, choose_number
from taskgraph.core.stored.command import are_unedited, is_this_command
from taskgraph.core.stored.comparison import (
    compare_facts,
    compare_files,
    compare_options,
    explains_tasks,
    is_unseeded,
    other_tasks,
)
from taskgraph.core.stored.differences import Certainty, JobDifference, JobPart, Phrase, replaced
from taskgraph.core.stored.file_notes import directory_of
from taskgraph.core.stored.finished_run import FinishedRun
from taskgraph.core.stored.job_files import JobFiles, losses
from taskgraph.core.stored.repeats import read_repeats
from taskgraph.core.stored.rules import Reason, decide
from taskgraph.core.stored.stamped_folders import link_folder
from taskgraph.core.stored.stored_job import StoredJob
from taskgraph.core.system import invocation
from taskgraph.core.system.file_use import FILE_USE
from taskgraph.core.system.fingerprints import is_still_there
from taskgraph.core.system.host_answers import once_on_host
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.errors import CheckpointDamaged, CheckpointTooNew, CheckpointUnavailable, TaskgraphError, UsageError
from taskgraph.ids import TaskId

log = logging.getLogger(__name__)

CompareTask = Callable[[TaskId, Mapping[str, int], bool], TaskDifferences]
"""Takes a task, how it began in a stored job, and whether noise counts (`taskgraph.core.checkpoints.beginning`)."""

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


class _Chosen(NamedTuple):
    """What the root tells all ranks of its choice. `moves` are for `FileUse`, and `JobNumber` has the rest."""

    number: int
    facts: JobFacts
    moves: Mapping[str, str] = {}
    is_edited: bool = False
    drawn: tuple[str, ...] = ()
    may_start_afresh: bool = False


_known: dict[tuple[str | None, str], _Jobs] = {}
"""The jobs of this process, by the place of their checkpoints and their name."""


def identity_of(config: Config) -> tuple[str | None, str]:
    """Return the place and the name of a job, which are the same before and after a change of directory."""
    return config.checkpoint and anchored(config.checkpoint, invocation.command_directory()), config.name


def numbered(config: Config) -> Config:
    """Return a job's options with the numbered name that it would get from the order of the program alone."""
    return config if config.checkpoint is None else JobNumber(config).config


def likely(config: Config, *, of_any_command: bool) -> Config:
    """Return the options with the name that a job will probably get, before its program has come as far as the job.

    That is the name of the stored job at its position with the same command line, or else with any other.
    """
    if config.checkpoint is None:
        return config
    number = JobNumber(config)
    return number.take(
        once_on_host(("likely", *identity_of(config), of_any_command), partial(number.guess, of_any_command))
    )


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


def _is_plain_resume(job: StoredJob) -> bool:
    return job.is_here and not (job.is_finished or job.has_cause) and job.config.resume not in ("never", "changed")


def _weight(tasks: TaskDifferences) -> tuple[bool, ...]:
    return tuple(map(bool, tasks))


class JobNumber:
    """Finds the number under which a job is stored, and compares the job with the stored one of that number.

    Until `choose` or `take` is called, the number is the next one after the jobs that this process has finished.

    Parameters
    ----------
    follows_new_work
        Whether an earlier job of this program has computed results that the last run did not have.

    Attributes
    ----------
    facts
        The facts that the job's manifests will contain, or None before `describe`.
    why_new
        If the job keeps the stored job at its position and takes another number, the reason. Only the root has it.
    kept
        For a pool, the unfinished one that it keeps instead. It may reuse its records. Only the root has it.
    repeats
        The origin of that kept job, if the current series has finished it with the same inputs.
    is_edited
        Whether the job goes on from a stored one although it is another computation, since the user asks for that.
    drawn
        The driver's values that have been drawn anew. The job may resume only if the checkpoint replaces them.
    has_unchecked_tasks
        Whether the job resumes although nobody has compared its tasks with the stored ones. Their restore has to.
    files
        The files of the stored job, once the root has compared them.
    """

    def __init__(self, config: Config, *, follows_new_work: bool = False) -> None:
        self._given, self._follows_new_work = config, follows_new_work
        self._config = config
        self._jobs = _known.setdefault(identity_of(config), _Jobs())
        self._own = {one.number: one for one in self._jobs.started}
        self._number = 1 + sum(one.is_finished for one in self._own.values())
        self._position = 1 + max((one.position for one in self._jobs.started), default=0)
        self._evidence: FactSource | None = None
        self._other_tasks: dict[Name, TaskDifferences] = {}
        self._files: dict[Name, JobFiles] = {}
        self._stored: dict[int, StoredJob] = {}
        self._going_on: Manifest | None = None
        self._claimed: CheckpointStore | None = None
        self._is_awaited = self._may_start_afresh = self.has_unchecked_tasks = self.is_edited = False
        self.drawn: tuple[str, ...] = ()
        self.facts: JobFacts | None = None
        self.kept: tuple[CheckpointStore, Manifest] | None = None
        self.why_new = self.repeats = ""
        self.files: JobFiles | None = None

    @property
    def config(self) -> Config:
        """The options of the job, with the number in its name."""
        name = self.name(self._number)
        if name != self._config.name:  # `replace` checks all options again
            self._config = replace(self._given, name=name)
        return self._config

    @property
    def _facts(self) -> JobFacts:
        return self.facts or JobFacts()

    @property
    def has_skipped(self) -> bool:
        """Whether the driver has left out the first jobs of this name. Only the root knows that."""
        return self._jobs.has_skipped

    @property
    def place_in_program(self) -> str:
        """A key for the job that is the same in each run of its command, whatever number the job gets."""
        return " ".join([self._given.name, str(self._position), *self._facts.command.values()])

    @property
    def repeats_mark(self) -> StoreMark:
        """The file with the `Repeats` of this program."""
        return repeats_mark(anchored(str(self._given.checkpoint), os.getcwd()), self._facts.series)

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
            return replace(evidence.facts(), position=self._position, series=series, began=time.time())

        self._evidence, self.facts = evidence, conclude(None, collect)

    def choose(
        self,
        conclude: Conclude,
        compare_task: CompareTask | None = None,
        share: slice = slice(None),
        *,
        builds_tasks: bool = False,
        awaited: str | None = None,
    ) -> Config:
        """Find out which stored job this one is, and return `config`. All ranks call this together.

        Parameters
        ----------
        compare_task
            None if the program has no tasks of its own.
        share
            Selects the tasks that this rank compares. The root's share includes task 0.
        builds_tasks
            Whether a comparison costs a further call of ``init``. A plain resume then leaves it to the restore.
        awaited
            The name of the stored job that the program has been told it resumes.
        """
        jobs: dict[int, StoredJob] = {}
        self._is_awaited = awaited is not None

        def to_compare(_: object) -> tuple[dict[int, tuple[Manifest, bool]], bool]:
            jobs.update(self._candidates(awaited))
            if compare_task is None or not any(job.is_of_use for job in jobs.values()):
                return {}, False
            alike = {number: job for number, job in jobs.items() if not job.essential}
            if builds_tasks and len(alike) == 1 and _is_plain_resume(only := alike[min(alike)]):
                return {}, not explains_tasks(only, self._facts)
            return {number: (job.manifest, self._counts_noise(job)) for number, job in alike.items()}, False

        (manifests, self.has_unchecked_tasks), found = conclude(None, to_compare), dict[int, TaskDifferences]()
        for task in range(self._given.num_tasks)[share] if manifests else ():
            for number, (manifest, counts_noise) in manifests.items():
                known = found.get(number, TaskDifferences())
                if compare_task is not None and not known.certain and (saved := self.beginning(number, manifest, task)):
                    found[number] = max(known, compare_task(task, saved, counts_noise), key=_weight)

        def choose(of_ranks: list[dict[int, TaskDifferences]]) -> _Chosen:
            for number, (manifest, _) in manifests.items():
                tasks = max((one.get(number, TaskDifferences()) for one in of_ranks), key=_weight)
                self._other_tasks[manifest.name] = tasks
                jobs[number] = self._with_tasks(number, jobs[number])
            return self._choose_among(jobs)

        number, self.facts, moves, self.is_edited, self.drawn, self._may_start_afresh = conclude(found, choose)
        self._position = self._facts.position
        FILE_USE.moves |= moves
        return self.take(number)

    def entropy(self) -> int | None:
        """On the root, return the entropy of the stored job that this one goes on from, if it has any.

        The default folder lacks the jobs of a script's first minute. Their entropy follows from the series, so that
        they compute the same results again, on which the stored jobs depend.
        """
        if self._going_on is not None:
            return self.beginning(self._number, self._going_on, 0).get(ENTROPY)
        if self._given.has_default_checkpoint and self._facts.series:
            return int(invocation.digest((self._facts.series, self.place_in_program, len(self._jobs.started))), 16) >> 2
        return None

    def guess(self, of_any_command: bool) -> int:
        """Return the number for `likely`."""
        numbers, newest = self._numbers(), {}
        for number in numbers:
            if number not in self._own and (survey := self._survey(number)) is not None and survey.complete:
                last = in_order(survey.complete, frozenset())[0]
                if (last.facts.position or number) == self._position:
                    newest[number] = last, last.origin in survey.finished
        if not newest and of_any_command:
            return self._number
        ranks = {number: self._unlikeliness(*one, of_any_command) for number, one in newest.items()}
        return min(((rank, number) for number, rank in ranks.items() if rank), default=((), max(numbers) + 1))[1]

    def _unlikeliness(self, last: Manifest, is_finished: bool, of_any_command: bool) -> tuple[float, ...]:
        """Return the key by which `guess` sorts a stored job. It is empty if that job is out of the question."""
        facts, words = last.facts, invocation.digest(sys.orig_argv[1:])
        has_other_words = facts.command.get(COMMAND_LINE, words) != words
        is_other = not is_this_command(facts.command, facts.sources)
        fits = last.num_tasks == self._given.num_tasks or self._given.other_ranks
        is_passed = self._fresh_start is not None and (is_other or last.written < self._fresh_start.time)
        if is_passed or (has_other_words and not (of_any_command and fits)):
            return ()
        return has_other_words, is_other, is_finished, not are_unedited(facts.sources), -last.written

    def refuse_late(self, why: str) -> UsageError:
        """Return the error for a difference that shows only once the program has begun to resume its job.

        The program cannot undo that, so this asks its next launch to start afresh, and ``taskgraph run`` to make one.
        """
        if self._may_start_afresh:
            store, request = self._store(1), FreshStart(self._facts.command, self._facts.sources, why, time.time())
            ask(store, partial(store.records.put_fresh_start, self._key_of_command, request))
            if (attempt := SupervisedAttempt.of(self._given.supervised)) is not None:
                attempt.wants_fresh_start()
        return UsageError(f"job {self.config.name!r} {wording.found_late(why, starts_afresh=self._may_start_afresh)}")

    @property
    def _key_of_command(self) -> str:
        return invocation.digest((sys.orig_argv[1:], self._given.resume == "keep"))

    @cached_property
    def _fresh_start(self) -> FreshStart | None:
        """What an earlier launch of this very program has passed to `refuse_late`."""
        if self._given.needs.calls_engine and self._given.resume not in ("changed", "require"):
            with self._reading():
                store = self._store(1)
                found = ask(store, partial(store.records.fresh_start, self._key_of_command))
                if found and is_this_command(found.command, found.sources) and are_unedited(found.sources):
                    return found
        return None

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

    def release(self) -> None:
        """Let other computations take the job's number."""
        if self._claimed is not None:
            with suppress(TaskgraphError):
                ask(self._claimed, partial(claims.release, self._claimed))

    def compare(self, job: StoredJob) -> StoredJob:
        """On the root, complete the comparison with the stored job that has been chosen."""
        if self.facts is None:
            return job
        job = self._with_tasks(self._number, self._with_files(self._number, self._with_facts(self._number, job)))
        self.files = self._files.get(job.manifest.name) if job.is_of_use else None
        if self.files is None or self._given.needs.calls_engine:
            return job
        if not self._jobs.started:
            self._jobs.has_skipped = job.position > 1
        if job.is_finished and all(
            one.manifest.name != job.manifest.name for one in self._stored.values()
        ):  # it was written since `choose`
            job = job.with_more([JobDifference(JobPart.RECORDS, "its tasks", Phrase.NOT_COMPARED, Certainty.UNKNOWN)])
        return job

    # ---- the comparison ----

    def _with_facts(self, number: int, job: StoredJob) -> StoredJob:
        if self._evidence is not None and (job.facts.version, job.facts.contents) != (
            self._facts.version,
            self._facts.contents,
        ):
            job = replace(job, manifest=replace(job.manifest, facts=self._evidence.translated(job.facts)))
        own, then, now = self._own.get(number), job.facts, self._facts
        job = compare_facts(replace(job, position=number), now, own.changed if own else ())
        position = self._position if own and own is self._jobs.started[-1] else job.position
        attempt = SupervisedAttempt.of(self._given.supervised)
        is_relaunched = attempt is not None and are_of_one_run(job.manifest.name.run, attempt.attempt_id)
        is_restarted = then.batch_job == now.batch_job and then.restarts < now.restarts
        return replace(
            job,
            position=position,
            is_here=position == self._position,
            has_unseen_cause=bool(own or self._follows_new_work or invocation.is_interactive()),
            is_relaunched=job.is_relaunched or (is_relaunched and not own),
            is_requeued=is_restarted and not own and bool(why_requeued(str(self._given.checkpoint))),
            is_awaited=self._is_awaited,
        )

    def _counts_noise(self, job: StoredJob) -> bool:
        return not (declares_inputs(self._given.inputs) or job.is_interrupted)

    def _with_tasks(self, number: int, job: StoredJob) -> StoredJob:
        own = self._own.get(number)
        if own and own.changed and self._given.needs.continues_own:  # its epochs have changed what `init` now takes
            return job
        return job.with_more(other_tasks(job, self._facts, self._other_tasks.get(job.manifest.name, TaskDifferences())))

    def _with_files(self, number: int, job: StoredJob) -> StoredJob:
        assert self._evidence is not None
        if not job.facts.are_recorded or not job.is_of_use:
            return job
        store, origin = self._store(number), job.manifest.origin
        job = compare_files(job, self._facts, files := self._files_of(number, job))
        job = job.with_more(self._overwritten(number, job))
        job = replace(job, has_unseen_cause=job.has_unseen_cause or files.during.is_passed)
        if self._given.needs.calls_engine:
            return job.with_more([*self._stamps(job, files), *self._of_whole_program(store, job)])
        if job.lost_outputs:  # a work buffer is no output
            lost, scratch = files.lost(is_finished=job.is_finished), self._evidence.scratch_mappings()
            buffers = set(losses(path for path in lost if os.path.realpath(path) in scratch))
            job = replace(job, differences=tuple(one for one in job.differences if one not in buffers))
            repeats = ask(store, partial(read_repeats, self.repeats_mark))
            is_recomputed = repeats.for_outputs.get(store.job, origin) != origin
            job = replace(job, is_cleared=job.is_cleared or repeats.is_cleared, is_recomputed=is_recomputed)
        paths = _mapped_and_read(files.lost(is_finished=job.is_finished), self._evidence)
        job = job.with_more(JobDifference(JobPart.LOST_STATE, path, Phrase.CHANGED) for path in paths)
        return job.with_more(self._stamps(job, files))

    def _of_whole_program(self, store: CheckpointStore, job: StoredJob) -> Iterator[JobDifference]:
        """Yield what the facts of a `taskgraph.steps` program do not show, since they describe only its first loop."""
        request = self._fresh_start
        if request and job.manifest.written < request.time and not (job.is_same_program or job.essential):
            yield JobDifference(JobPart.VALUES, request.why, Phrase.VERBATIM)
        if job.is_finished and job.config.resume == "idempotent":
            changes = FinishedRun.of(store, job.manifest).changes_here(range(job.manifest.num_tasks))
            yield from (one for one in changes if one.source is not JobPart.COMMAND or job.has_same_command)

    def _files_of(self, number: int, job: StoredJob) -> JobFiles:
        if job.manifest.name not in self._files:
            loaded = dict(FILE_USE.sources().values())
            directory = directory_of(self._given)
            self._files[job.manifest.name] = JobFiles.of(self._store(number), job.manifest, directory, loaded)
        return self._files[job.manifest.name]

    def _overwritten(self, number: int, job: StoredJob) -> Iterator[JobDifference]:
        """Yield the outputs of an unfinished job that another trial has replaced since. Only a new start mends them."""
        own = self._files_of(number, job).during.outputs
        for rival, other in self._stored.items() if own and not job.is_finished else ():
            is_later = other.position == job.position and other.manifest.written > job.manifest.written
            for path in sorted(own.keys() & self._files_of(rival, other).during.replaced) if is_later else ():
                if own[path] and not is_still_there(path, own[path]):
                    yield JobDifference(
                        JobPart.TASK_FILES, invocation.shown(path), Phrase.OVERWRITTEN, new=self.name(rival)
                    )

    def _stamps(self, job: StoredJob, files: JobFiles) -> Iterator[JobDifference]:
        """Yield the values with a time stamp that matter: those of outputs, and dates that the user has given."""
        assert self._evidence is not None
        stamped, outputs = _with_other_stamps(job.facts, self._facts), files.during.outputs
        moved = self._evidence.moved_outputs(stamped, outputs) if stamped and outputs else []
        if not self._given.needs.calls_engine:  # it restores its paths
            yield from (replaced(JobPart.OUTPUT_NAMES, *one) for one in moved)
        for name in self._facts.dated.intersection(stamped).difference(name for name, _, _ in moved):
            yield JobDifference(JobPart.VALUES, name, Phrase.OTHER_VALUE)

    # ---- the root's part of the choice ----

    def _stored_jobs(self) -> dict[int, StoredJob]:
        """Return the jobs that this one might take, by number. Their files and tasks have not been compared."""
        jobs = {}
        for number in self._numbers():
            if self._may_take(number) and (survey := self._survey(number)) is not None and survey.complete:
                newest = in_order(survey.complete, frozenset())[0]
                job = compare_options(newest, self._given, is_finished=newest.origin in survey.finished)
                # A job that this process has finished can only be continued.
                goes_on = job.is_shorter or (newest.was_shut_down and self._given.resume == "require")
                if number not in self._own or not job.is_finished or goes_on:
                    jobs[number] = self._with_facts(number, job)
        return jobs

    def _may_take(self, number: int) -> bool:
        own, config = self._own.get(number), self._given
        is_longer = own is not None and own.epochs is not None and (config.epochs or 0) > own.epochs
        goes_on = is_longer and (config.needs.continues_own or config.resume == "changed")
        return own is None or not own.is_finished or goes_on or config.resume == "require"

    def _candidates(self, awaited: str | None) -> dict[int, StoredJob]:
        """Return the stored jobs that are in question, with the files of those for which these may decide."""
        jobs = self._stored = self._stored_jobs()
        return {
            number: self._with_files(number, job) if job.is_here or not job.essential else job
            for number, job in jobs.items()
            if awaited in (None, self.name(number)) and (job.is_here or self._has_parameters(number, job))
        }

    def _has_parameters(self, number: int, job: StoredJob) -> bool:
        """Return False for a job that only its position identifies, such as a pool or one of an early release."""
        return bool(job.facts.values or declares_inputs(job.manifest.inputs) or self.beginning(number, job.manifest, 0))

    def _choose_among(self, jobs: dict[int, StoredJob]) -> _Chosen:
        failed = next((one for one in self._jobs.started[-1:] if not one.is_finished), None)
        found = None if failed is None or failed.number in jobs else self._survey(failed.number)
        if failed and found and (found.damaged or found.too_new):  # a retry must not ignore such checkpoints
            return _Chosen(failed.number, replace(self._facts, position=failed.position))
        for awaited, stored in jobs.items() if self._is_awaited else ():
            if (verdict := decide(stored)).reason is Reason.AWAITED:
                self._number, self._may_start_afresh = awaited, True
                raise self.refuse_late(wording.named(verdict.evidence))
        number, kept, rivals = choose_number(self._position, jobs)
        if rivals:
            raise UsageError(wording.rivals({self.name(one): jobs[one] for one in rivals}, self._store(1).url))
        if number is not None and not self._claim(number) and jobs[number].essential:  # it is running
            number, kept = (number, kept) if self._given.resume in ("changed", "require") else (None, number)
        if number is None:
            taken = {number for number, one in self._own.items() if one.is_finished} | self._stored.keys()
            number = next(one for one in itertools.count(self._position) if one not in taken and self._claim(one))
        if kept is not None:
            self._leave_alone(kept, jobs[kept], number)
        if failed is not None and failed.number in jobs and failed.number != number:
            store, origin = self._store(failed.number), jobs[failed.number].manifest.origin
            with suppress(TaskgraphError):
                ask(store, partial(store.records.put_note, origin, "passed", JobNote(is_passed=True)))

        job = jobs.get(number)
        goes_on = job is not None and job.is_of_use and self._given.resume != "never"
        if job is None or not goes_on or (job.essential and self._given.resume not in ("changed", "require")):
            earlier = (one for one in jobs.values() if one.is_here and not (one.is_finished or one.has_unseen_cause))
            is_repeat = self._given.resume != "never" and any(one.is_same_program for one in earlier)
            return _Chosen(number, replace(self._facts, is_repeat=is_repeat))
        self._going_on = job.manifest
        position = self._own[number].position if number in self._own else self._position
        facts = replace(
            self._facts, position=position, worked_s=LITTLE_WORK_S if job.worked_s is None else job.worked_s
        )
        drawn = tuple(one.subject for one in job.select(JobPart.VALUES, Certainty.DRAWN))
        is_redrawn = job.facts.version == facts.version and is_unseeded(job.facts, facts)
        must_stop = job.is_relaunched or job.is_requeued or job.is_same_program or self._given.resume == "require"
        chosen = _Chosen(number, facts, {}, bool(job.essential), drawn if is_redrawn else (), not must_stop)
        return self._with_old_folders(chosen, job)

    def _claim(self, number: int) -> bool:
        self._claimed, program = None, invocation.digest((self._facts.command, self._facts.sources))
        if self._given.has_default_checkpoint:  # the whole entry belongs to this run
            return True
        store = self._store(number)
        with suppress(TaskgraphError):  # the job will meet that error again
            if not ask(store, partial(claims.claim, store, sys.orig_argv, program)):
                return False
            self._claimed = store
        return True

    def _leave_alone(self, number: int, job: StoredJob, own_number: int) -> None:
        """Note that this job keeps the stored one at its position, and takes another number."""
        store = self._store(number)
        if self._given.needs.results_from == "records" and not job.is_finished and self._given.resume != "never":
            self.kept = store, job.manifest
        elif job.is_of_use:
            self.why_new = wording.why_kept(job, store.job, f"{store.url}/{self.name(own_number)}")
        if job.is_finished and job.is_interrupted and not job.select(JobPart.INPUTS):
            self.repeats = job.manifest.origin

    def _with_old_folders(self, chosen: _Chosen, job: StoredJob) -> _Chosen:
        """Let the folders that this run has named after its time lead to those of the stored job."""
        values, moves, folders = dict(chosen.facts.values), {}, set()
        for one in job.select(JobPart.OUTPUT_NAMES) if job.is_interrupted or not job.is_finished else ():
            if folder := link_folder(one.old, one.new, self._files[job.manifest.name].during.outputs):
                values[one.subject], moves[one.new] = job.facts.values[one.subject], one.old
                folders.add(invocation.shown(folder))
        if folders:
            log.warning("job %r goes on writing into %s", self.name(chosen.number), ", ".join(sorted(folders)))
        return chosen._replace(facts=replace(chosen.facts, values=values), moves=moves)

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
