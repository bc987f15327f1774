"""The decision about stored jobs as 52a18367 made it: the oracle of `test_same_decisions`."""

from __future__ import annotations

import itertools
import shlex
import zlib
from collections.abc import Container, Iterable, Mapping, Set
from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import NamedTuple

from taskgraph.config import Config, Inputs
from taskgraph.core.checkpoints.beginning import identity
from taskgraph.core.checkpoints.inputs import ARGUMENTS, command_line, differences, is_only_longer
from taskgraph.core.protocol.checkpoints import Manifest, inputs_of
from taskgraph.core.protocol.job_facts import MIXED, NOISY, ORDER, JobFacts, grows_with_epochs
from taskgraph.core.protocol.paths import differing, listed
from taskgraph.core.stored.job_files import is_cleared
from taskgraph.core.system.invocation import with_scratch

_INSISTING = ("require", "changed")
_REQUIRED = "has resume='require'"
_AFRESH = "start from scratch with resume='never'"


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredJob:
    """A stored job, compared with the one that is about to start. Each text is a phrase for the user.

    Attributes
    ----------
    manifest
        The stored job's newest checkpoint.
    position
        The stored job's position among the jobs of its name in its program.
    misfit
        A difference that no option can accept, such as another number of tasks.
    inputs, tasks, values
        The parameters that differ: declared ones, attributes of tasks, and values that their code reads.
    numbers
        The entries of `edits` that are numbers.
    lengths
        The attributes of tasks that differ, but equal the number of epochs in both jobs.
    edits, has_other_objects
        The plain values that differ, even if ``inputs=`` keeps them from being parameters; whether other values differ.
    is_vouched
        Whether ``code_version=`` vouches for `driver_files` and `surroundings`.
    unsure
        The tasks' values that a change in `driver_files` or `surroundings` may have affected, whatever
        ``code_version=`` says: an object that cannot be read, or a dict in another order, which a set may also cause.
    is_mixed
        Whether the stored job has resumed across a change that the user has not confirmed.
    command_line
        How the command line differs, if the job has no ``inputs=``.
    has_other_command, has_other_data
        Whether anything at all differs in the command, or in what the code of the tasks can reach.
    why_other
        The evidence that a stored job with other parameters is a different job, and not this one before an edit.
    is_interrupted
        Whether the stored job belongs to the current series: its program has not ended in order since.
    is_relaunched, is_requeued
        Whether taskgraph itself has started the program again since: by its supervisor, or through Slurm.
    can_reopen
        Whether the program can run from its final state without computing beyond its end.
    files, driver_files
        The input files that have changed: those of the tasks, and those that only the driver has read.
    outputs
        The files that the stored job has written, and that are no longer there or were lost while it was unfinished.
    is_cleared, is_recomputed
        Whether the program itself removes outputs before their jobs, and whether this job has already been computed
        again for lost outputs in this series.
    moved
        The values that have another time stamp now, and after which the stored job has named files.
    code
        The entries of `changes` that are edits of the tasks' code.
    changes, surroundings
        All other reasons why a finished job may be stale: those within its tasks, and those in the rest of the program.
    effects
        The driver's variables that the stored job's epochs have changed. A resume does not change them again.
    status
        The exit status of the stored job.
    """

    manifest: Manifest
    is_finished: bool
    position: int = 1
    misfit: str = ""
    inputs: tuple[str, ...] = ()
    tasks: tuple[str, ...] = ()
    values: tuple[str, ...] = ()
    numbers: tuple[str, ...] = ()
    lengths: tuple[str, ...] = ()
    edits: tuple[str, ...] = ()
    has_other_objects: bool = False
    is_vouched: bool = False
    unsure: tuple[str, ...] = ()
    is_mixed: bool = False
    command_line: str = ""
    has_other_command: bool = False
    has_other_data: bool = False
    why_other: str = ""
    is_interrupted: bool = False
    is_relaunched: bool = False
    is_requeued: bool = False
    can_reopen: bool = False
    files: tuple[str, ...] = ()
    driver_files: tuple[str, ...] = ()
    outputs: tuple[str, ...] = ()
    is_cleared: bool = False
    is_recomputed: bool = False
    moved: tuple[str, ...] = ()
    code: tuple[str, ...] = ()
    changes: tuple[str, ...] = ()
    surroundings: tuple[str, ...] = ()
    effects: tuple[str, ...] = ()
    status: int = 0

    @property
    def differences(self) -> tuple[str, ...]:
        """All parameters that differ."""
        return *filter(None, [self.misfit]), *self.inputs, *self.values, *self.tasks

    def is_shorter_than(self, config: Config) -> bool:
        """Return whether the stored job has completed all its epochs, and the new job has more."""
        last = self.manifest
        ran_out = last.final and not last.was_shut_down and last.epochs == last.name.boundary
        return ran_out and (config.epochs or 0) > last.name.boundary

    def is_of_use(self, config: Config) -> bool:
        """Return whether the new job could resume, continue or return the stored job, if the two are the same job."""
        may_return = self.is_interrupted or config.resume == "require" or keeps_finished_jobs(config)
        return not self.is_finished or may_return or self.is_shorter_than(config)


def keeps_finished_jobs(config: Config) -> bool:
    """Return whether the user asks for stored results. ``"changed"`` is how a study adopts a ``code_version``."""
    return config.resume == "idempotent" or (config.resume == "changed" and bool(config.code_version))


# ---- Which stored job is this one? ----


class NumberChoice(NamedTuple):
    """The number that a job takes. If it leaves a stored job at its position alone, also that number and the reason."""

    number: int
    kept: int | None = None
    why: str = ""


def choose_number(config: Config, position: int, jobs: Mapping[int, StoredJob], taken: Set[int]) -> NumberChoice:
    """Choose a job's number, given the stored `jobs` that it may take and the numbers in use (`taken`).

    1. A job with the same parameters wins. Among several the position decides, and at one position unfinished work.
    2. Otherwise the program may have been edited, and the job takes the one at its position.
    3. If there is none, or that one has to be kept, the job gets a number without checkpoints.
    """
    kept = {number: why for number, job in jobs.items() if (why := _why_kept(job, config))}
    free = {number: job for number, job in jobs.items() if number not in kept}
    here = [number for number, job in free.items() if job.position == position]

    def preference(number: int) -> tuple[object, ...]:
        job = jobs[number]
        age = number if job.is_finished else -job.manifest.written
        is_unlike = job.has_other_data or bool(job.lengths)
        return is_unlike, job.position < position, job.position, job.is_finished, job.has_other_command, age

    matches: list[int] = []
    if any(job.is_of_use(config) for job in jobs.values()):  # otherwise the numbers follow the program's order
        matches = [number for number, job in free.items() if not job.differences]
        if not matches and here and all(jobs[number].inputs or jobs[number].tasks for number in here):
            # These jobs differ in their inputs or tasks, so a differing global value may be mere noise, like a seed.
            matches = [number for number, job in free.items() if job.differences == job.values]
    if any(jobs[number].is_interrupted for number in matches):  # prefer these to jobs of older runs at this position
        matches = [number for number in matches if jobs[number].is_of_use(config)]
    unused = next(one for one in itertools.count(position) if one not in jobs and one not in taken)
    number = min(matches or here, key=preference, default=unused)
    passed = [one for one in kept if jobs[one].position == position]
    if passed and not (number in matches and jobs[number].is_of_use(config)):
        return NumberChoice(number, max(passed), kept[max(passed)])
    return NumberChoice(number)


def _why_kept(job: StoredJob, config: Config) -> str:
    """Return why a job may neither continue nor replace a stored one. Empty: it may."""
    if config.resume in _INSISTING:
        return ""
    if job.why_other and (differences := job.differences + job.lengths):
        return f"{job.why_other}, and {_listed(differences)}"
    if job.is_shorter_than(config) and config.resume != "never":
        return _listed(dict.fromkeys((job.differences if config.resume == "idempotent" else job.inputs) + job.numbers))
    if job.is_finished and config.resume == "idempotent":
        is_other_command = job.has_other_command and (job.has_other_data or not job.is_vouched)
        return _listed(job.differences) or ("the command differs" if is_other_command else "")
    return ""


def resembles_another(own: Mapping[str, int], stored: Mapping[str, int], others: Iterable[Mapping[str, int]]) -> bool:
    """Return whether the parameters `own` match one of `others` better than they match `stored`.

    A parameter that changes in each run differs from both, so it does not affect the answer.
    """
    from_stored = set(differing(own, stored, only_common=True))
    return any(from_stored <= one.keys() and set(differing(own, one, only_common=True)) < from_stored for one in others)


# ---- What does the job do with it? ----


class StartAction(Enum):
    """What a job does with its stored run."""

    AFRESH = auto()
    RESUME = auto()
    CONTINUE = auto()
    """Go on beyond the end of a finished run."""
    RETURN = auto()
    """Restore the final state of a finished run, and end there."""
    REFUSE = auto()


class StartVerdict(NamedTuple):
    """An action, its reason, and a warning that goes with it.

    Attributes
    ----------
    status, vouched
        For a job that returns its results: its status, and the changes that ``code_version=`` covers.
    is_mixed
        Whether the result will mix two computations, so that it must not be returned later.
    missing
        The outputs without which the job goes on or returns.
    repeats, is_for_outputs, is_cleared
        The origin of the stored run whose work the job discards and does again; whether the only reason is that its
        outputs were lost; and whether the program itself has removed them.
    remedy
        For a job that computes again, the option that would keep its stored run. For one that returns because the
        user has asked for that, the option that makes it compute.
    """

    action: StartAction = StartAction.AFRESH
    why: str = ""
    warning: str = ""
    status: int = 0
    vouched: tuple[str, ...] = ()
    is_mixed: bool = False
    missing: tuple[str, ...] = ()
    repeats: str = ""
    is_for_outputs: bool = False
    is_cleared: bool = False
    remedy: str = ""


def decide(job: StoredJob, config: Config) -> StartVerdict:
    """Return what a job does with its stored run."""
    if config.resume == "never" and not (job.is_relaunched or job.is_requeued):
        return StartVerdict(StartAction.AFRESH, "it has resume='never'", repeats=job.manifest.origin, remedy="auto")
    if job.is_shorter_than(config):
        obstacle = job.misfit or ("" if config.resume in _INSISTING else _listed(job.inputs + job.numbers))
        if not obstacle:
            return _go_on(job, config, StartAction.CONTINUE, "now has more epochs")
        if config.resume != "require":
            way = "" if job.misfit else ". To continue that run instead, pass resume='changed'"
            return StartVerdict(StartAction.AFRESH, f"it differs from its finished run: {obstacle}{way}")
        return _refuse(job)
    if not job.is_finished:
        is_refused = job.misfit or (job.inputs and config.resume != "changed")
        return _refuse(job) if is_refused else _go_on(job, config, StartAction.RESUME, "is unfinished")
    if config.resume == "require":
        verdict = _reopen(job, config)
        if verdict.action is not StartAction.REFUSE or not job.is_relaunched:
            return verdict
    return _return_or_repeat(job, config)


def _go_on(job: StoredJob, config: Config, action: StartAction, why: str) -> StartVerdict:
    """Take the state of a stored job, and name the differences that may or may not be edits."""
    if job.command_line and config.strict and not job.is_relaunched and config.resume != "changed":
        why = f"is not used. The job is strict, so it will not resume: {_doubts(job, config)}"
        return StartVerdict(StartAction.REFUSE, why)
    if job.outputs and (job.is_recomputed or job.is_cleared) and config.strict and config.resume not in _INSISTING:
        return _refuse_without_outputs(job)

    is_reopened = job.is_finished and not job.is_shorter_than(config)  # resume="require" takes the run as it is
    is_confirmed, doubts, warnings = config.resume == "changed", _doubts(job, config), []
    if doubts and not (is_confirmed or job.is_relaunched or (is_reopened and config.needs.saves_process)):
        warnings.append(f"the job resumes, although {doubts}")
    if job.outputs:
        warnings.append(
            f"job {config.name!r} repeats none of its work, although {_listed(job.outputs)}. To get these files back, "
            "delete the checkpoints of this job"
        )
    if job.moved:
        warnings.append(
            f"the output of job {config.name!r} is split: {_listed(job.moved)}, and the files of the earlier epochs "
            "have the old name. Move them, or use a name that is the same in each run"
        )
    has_other_tasks = job.tasks and config.needs.takes_other_task_count == "never"  # a trainer applies its edits
    is_changed = bool(doubts or job.has_other_objects or has_other_tasks)
    is_mixed = not is_confirmed and (job.is_mixed or (is_changed and not is_reopened))
    missing = () if is_confirmed else job.outputs
    return StartVerdict(action, why, ". Also, ".join(warnings), is_mixed=is_mixed, missing=missing)


def _refuse_without_outputs(job: StoredJob) -> StartVerdict:
    return StartVerdict(
        StartAction.REFUSE,
        f"is not used, since {_listed(job.outputs)}. The job is strict, so it will not go on without these files. Let "
        f"neither the driver nor its batch script remove or empty them, and {_AFRESH}",
    )


def _doubts(job: StoredJob, config: Config) -> str:
    """Return what may make a stored job a different computation, and the ways out. Empty: nothing does."""
    if not (doubts := (*filter(None, [job.command_line]), *job.edits, *job.files, *job.code)):
        return ""
    way = ", or set inputs= to the values that must stay the same" if doubts == (job.command_line,) else ""
    return (
        f"{_listed(doubts)}, compared with checkpoint {job.manifest.name} of job {config.name!r}. If this is a "
        f"different computation, give it another name=, or {_AFRESH}. If it is the same, confirm that with "
        f"resume='changed'{way}"
    )


def _refuse(job: StoredJob) -> StartVerdict:
    remedies = ["Use the same options to resume from it", "give this job another name="]
    if not job.misfit:
        remedies += ["set inputs= to only what must stay the same", "accept the new inputs with resume='changed'"]
    return StartVerdict(
        StartAction.REFUSE,
        f"was written by a job with different options: {job.misfit or _listed(job.inputs)}. {', '.join(remedies)}, "
        f"or {_AFRESH}, which abandons the old state",
    )


def _reopen(job: StoredJob, config: Config) -> StartVerdict:
    """Decide for ``resume="require"``, which asks for a finished run: to go on from it, or to get its results."""
    has_epochs = config.needs.returns_from_exit
    has_epochs_left = has_epochs and job.manifest.final and config.epochs != job.manifest.name.boundary
    if has_epochs_left and not job.misfit and (reasons := job.differences + job.files + job.driver_files):
        return StartVerdict(StartAction.CONTINUE, f"continues beyond its shutdown, since {_listed(reasons)}")
    if job.misfit or job.inputs:
        return _refuse(job)
    if not job.can_reopen:
        return StartVerdict(
            StartAction.REFUSE, f"is of a finished run, which resume='require' cannot continue: {_AFRESH}"
        )
    changes = job.changes + (() if job.is_vouched else job.surroundings)
    if has_epochs_left and changes:  # the edit may be a tighter tolerance, or a fix to the code after the job
        return StartVerdict(
            StartAction.REFUSE,
            f"is of a run that has ended by shutdown. Its parameters are the same, but {_listed(changes)}. To go "
            f"on from it, pass the new end in inputs=. To get its results, pass epochs={job.manifest.name.boundary}",
        )
    action = StartAction.RETURN if has_epochs else StartAction.CONTINUE
    return _go_on(job, config, action, _REQUIRED)._replace(status=job.status)


def _return_or_repeat(job: StoredJob, config: Config) -> StartVerdict:
    is_idempotent = keeps_finished_jobs(config)
    if config.needs.calls_engine and is_idempotent and not job.is_relaunched:
        # A `taskgraph.steps` program exits earlier if it can read its final state, so that state is unreadable.
        why = "is of a finished run, which resume='idempotent' keeps"
        return StartVerdict(StartAction.REFUSE, f"{why}: give this job another name=, or replace it with resume='auto'")
    if config.needs.calls_engine or not (job.is_interrupted or is_idempotent):
        way = "To keep finished runs, pass resume='idempotent'"
        way = "To continue that run, pass resume='require'" if config.needs.saves_process else way
        is_other = job.has_other_command and not config.needs.calls_engine
        other = ", and had other arguments or environment variables" if is_other else ""
        repeats = "" if job.has_other_command or job.differences else job.manifest.origin
        return StartVerdict(
            StartAction.AFRESH, f"its last run has finished{other}. {way}", repeats=repeats, remedy="idempotent"
        )

    effects = f"its epochs change {listed(job.effects)}, which a resume does not restore" if job.effects else ""

    def why_not_return(job: StoredJob) -> str:
        way = "If the driver does not need that, pass resume='idempotent'"
        return _why_stale(job, config) or (f"{effects}. {way}" if effects and not is_idempotent else "")

    # Whatever has removed the outputs, such as the batch script, may do so before each run. So lost outputs make a job
    # compute again only once in a series. A driver that removes them asks for them anew, so then the job always does.
    is_for_outputs = bool(job.outputs) and not (job.is_cleared or why_not_return(replace(job, outputs=())))
    if (why := why_not_return(job)) and not (is_for_outputs and job.is_recomputed):
        can_be_required = _reopen(job, replace(config, resume="require")).why == _REQUIRED
        repeats, remedy = "" if job.inputs else job.manifest.origin, "require" if can_be_required else ""
        verdict = StartVerdict(StartAction.AFRESH, why, repeats=repeats, remedy=remedy)
        return verdict._replace(is_for_outputs=is_for_outputs, is_cleared=job.is_cleared)
    if job.outputs and config.strict:
        return _refuse_without_outputs(job)
    warning = listed(filter(None, [effects, *job.outputs]), "; ")
    return StartVerdict(
        StartAction.RETURN,
        f"has resume={config.resume!r}" if is_idempotent else "had finished when its program was interrupted",
        warning and f"job {config.name!r} runs no epoch, although {warning}",
        job.status,
        vouched=job.driver_files + job.surroundings,
        missing=job.outputs,
        remedy=("never" if job.is_interrupted else "auto") if is_idempotent else "",
    )


def _why_stale(job: StoredJob, config: Config) -> str:
    """Return why a finished job cannot return its results, and what would prevent that. Empty: it can."""
    if changes := job.differences or job.files + job.changes + job.outputs:
        way = ". To add steps to that run instead, pass resume='require'" if config.needs.saves_process else ""
        return f"its finished run is out of date: {_listed(changes)}{way if job.changes else ''}"
    if job.is_mixed and config.resume != "changed":
        return "its finished run has resumed across a change that was not confirmed with resume='changed'"
    if (changes := job.driver_files + job.surroundings) and not job.is_vouched:
        way = "To keep finished jobs through such changes, set code_version=, and pass resume='changed' once"
        if config.code_version:
            way = "It was stored without a code_version. To adopt such jobs, pass resume='changed' once"
        if not (config.needs.returns_from_exit or config.needs.saves_process):
            way = "To reuse the results of its calls, pass resume='require'"
        return f"its finished run may be out of date: {_listed(changes)}. {way}"
    if changes and job.unsure:
        way = "Pass what the result depends on in inputs=, or build such values in the tasks"
        return f"its finished run may be out of date: {_listed(changes)}, and {_listed(job.unsure)}. {way}"
    return "" if job.can_reopen else "its results cannot be restored from the last checkpoint of its finished run"


def _listed(phrases: Iterable[str]) -> str:
    return listed(phrases, "; ")


_OLDER = "an earlier version of taskgraph has written it"


def compare_options(manifest: Manifest, config: Config, *, is_finished: bool) -> StoredJob:
    """Compare what the checkpoints of every release and every kind of program have."""
    inputs = differences(manifest.inputs, inputs_of(config)) if manifest.inputs else []  # format 1 has none
    version = manifest.facts and manifest.facts.code_version
    if version and config.code_version and version != config.code_version:
        inputs.append(f"code_version is {config.code_version!r} and was {version!r}")
    is_vouched = bool(config.code_version and (version or config.resume == "changed"))
    return StoredJob(
        manifest=manifest,
        is_finished=is_finished,
        misfit=_misfit(manifest, config),
        is_vouched=is_vouched,
        inputs=tuple(inputs),
        command_line="" if is_vouched else _other_command_line(manifest, config),
    )


def compare_facts(job: StoredJob, config: Config, now: JobFacts, ignored: Container[str] = ()) -> StoredJob:
    """Add the comparison of the facts, without some values. A job that has stored none differs in none."""
    if (then := job.manifest.facts) is None:
        return replace(job, changes=(_OLDER,))
    pairs = {name: (old, now.values[name]) for name, old in then.values.items() if name in now.values}
    changed = {name: (old, new) for name, (old, new) in pairs.items() if old.exact != new.exact and name not in ignored}
    is_interrupted = is_of_series(job.manifest, now)
    if is_interrupted or declares_inputs(config.inputs):
        changed = {
            name: (old, new) for name, (old, new) in changed.items() if new.differs_from(old) or NOISY not in new.stable
        }
    reordered = [name for name in changed if name.endswith(ORDER) and name not in now.unread]
    changed = {name: pair for name, pair in changed.items() if not name.endswith(ORDER)}
    lasting = {name: (old, new) for name, (old, new) in changed.items() if new.differs_from(old)}
    edited = {
        name: pair
        for name, pair in lasting.items()
        if name not in now.unread and not grows_with_epochs(*pair, job.manifest.epochs, config.epochs)
    }
    plain = {change_of(name, old, new): (old, new) for name, (old, new) in edited.items() if new.is_parameter}
    # A number among the arguments of a loop is one of its inputs, unless it only counts the steps.
    has_other_objects = any(
        not (new.is_parameter or (config.needs.saves_process and new.number is not None)) for _, new in edited.values()
    )
    parameters = {} if declares_inputs(config.inputs) else plain
    values = {
        name: change_of(name, *pair) for name, pair in (lasting if declares_inputs(config.inputs) else changed).items()
    }

    names = [*differing(then.command, now.command), *differing(then.surroundings, now.surroundings, only_common=True)]
    changes = [text for name, text in values.items() if name not in now.unread]
    changes += [f"{name} differs" for name in names if name.startswith("the option ")]
    surroundings = [text for name, text in values.items() if name in now.unread]
    surroundings += [f"{name} differs" for name in names if not name.startswith("the option ")]
    return replace(
        job,
        position=then.position,
        values=tuple(parameters),
        numbers=tuple(text for text, (old, new) in plain.items() if None not in (old.number, new.number)),
        edits=tuple(plain),
        has_other_objects=has_other_objects and job.manifest.epochs == config.epochs,
        changes=tuple(changes),
        surroundings=tuple(surroundings if then.directory else [_OLDER, *surroundings]),
        has_other_command=then.command != now.command,
        has_other_data=bool(reordered) or any(name not in now.unread for name in changed),
        unsure=tuple(f"{name.removesuffix(ORDER)} has another order" for name in reordered),
        is_interrupted=is_interrupted,
    )


def is_of_series(manifest: Manifest, now: JobFacts | None) -> bool:
    """Return whether an interrupted run of the current command has written a checkpoint."""
    return bool(now and now.series and manifest.facts and manifest.facts.series == now.series)


def compare_files(job: StoredJob, config: Config, now: JobFacts, files) -> StoredJob:
    """Add the comparison of the files, the code and the notes."""
    then, note = job.manifest.facts or JobFacts(), files.during
    lost = files.lost_outputs() if job.is_finished else files.removed_outputs()
    job = replace(job, is_mixed=MIXED in note.incomparable, is_cleared=any(map(is_cleared, lost)))
    if not job.is_finished:
        inputs = files.changed_inputs(with_transient=False)
        is_pool = not (config.needs.saves_process or config.needs.returns_from_exit)
        if is_pool and not declares_inputs(config.inputs):  # the others see these files in their values
            inputs += files.changed_driver_files()
        return replace(job, files=tuple(inputs), outputs=tuple(losses(lost)))

    # A function that is not reached now may be in a module that the tasks have yet to import.
    code = [
        f"the code of {name} has changed"
        for name, old in then.code.items()
        if (now.code[name].digest != old.digest if name in now.code else files.is_edited(old.source))
    ]
    # Likewise, one that is reached only now may be in a module that they had imported late, which is among their files.
    known = {old.digest for old in then.code.values()}
    code += [
        f"the tasks now use {name}"
        for name, new in now.code.items()
        if then.code and not (name in then.code or new.digest in known or with_scratch(new.source) in note.files)
    ]
    changes = code + ["its end was not recorded"] * (note.status is None)
    unknown = [f"{name} cannot be compared" for name in note.incomparable if name != MIXED]
    surroundings, driver_files = files.changed_software(), files.changed_driver_files()
    unreadable = [f"{name} cannot be compared" for name in note.unreadable]
    if declares_inputs(config.inputs):  # the user vouches for them, so they are only named, beside another change
        surroundings += unreadable if surroundings or driver_files or job.surroundings else ()
        unreadable = []
    (surroundings if declares_inputs(config.inputs) else changes).extend(unknown)
    return replace(
        job,
        files=tuple(files.changed_inputs()),
        driver_files=tuple(driver_files),
        outputs=tuple(dict.fromkeys([*losses(lost), *(() if config.resume == "changed" else note.missing)])),
        unsure=(*job.unsure, *unreadable),
        code=tuple(code),
        changes=(*job.changes, *changes),
        surroundings=(*job.surroundings, *surroundings),
        effects=note.effects,
        status=note.status or 0,
    )


def parameters_of(num_tasks: int, inputs: Inputs, facts: JobFacts, began: Mapping[str, int]) -> dict[str, int]:
    """Return a checksum of each parameter of a job, given how its task 0 began. The store's history has these."""
    texts = {"num_tasks": str(num_tasks), **dict(inputs)}
    if not declares_inputs(inputs):
        texts |= {f"value {name}": value.stable for name, value in facts.values.items() if value.is_parameter}
    checksums = {name: zlib.crc32(text.encode(errors="replace")) for name, text in texts.items()}
    return checksums | {f"self.{name}": digest for name, digest in identity(began).items()}


def declares_inputs(inputs: Inputs) -> bool:
    """Return whether the user has given ``inputs=``."""
    return ARGUMENTS not in inputs and any(path != "seed" for path, _ in inputs)


def has_usable_tasks(manifest: Manifest, config: Config) -> bool:
    """Return whether the tasks of a job can be restored from as many as a checkpoint has."""
    when = config.needs.takes_other_task_count
    if when == "always" or (when == "if changed" and config.resume == "changed"):
        return True
    return manifest.num_tasks == config.num_tasks or bool(config.other_ranks and not config.needs.recovers_in_place)


def _misfit(manifest: Manifest, config: Config) -> str:
    if not has_usable_tasks(manifest, config):
        remedy = " (resume='changed' accepts that)" if config.needs.takes_other_task_count == "if changed" else ""
        return f"num_tasks is {config.num_tasks} and was {manifest.num_tasks}{remedy}"
    if config.epochs is not None and manifest.name.boundary > config.epochs:
        return f"epochs is {config.epochs}, but the job has already finished {manifest.name.boundary}"
    return ""


def _other_command_line(manifest: Manifest, config: Config) -> str:
    before, now = manifest.arguments, command_line(config)
    if before is None or now is None or before == now:
        return ""
    if manifest.epochs and config.epochs and is_only_longer(before, now, manifest.epochs, config.epochs):
        return ""
    return f"the command line is {shlex.join(now)!r} and was {shlex.join(before)!r}"


def losses(paths):
    return [f"its output {path} is missing" for path in paths]


def change_of(name, old, new):
    if None in (old.number, new.number):
        return f"{name} had another value"
    return f"{name} is {new.exact} and was {old.exact}"
