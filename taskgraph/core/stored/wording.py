"""Put the verdict on a stored job into sentences. Nothing is decided here, and no rule reads these texts."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from taskgraph.core.protocol.paths import MOST_NAMED, listed
from taskgraph.core.stored.differences import Differences, JobDifference, JobPart
from taskgraph.core.stored.rules import GOING_ON, STALE, UP_TO_DATE, Reason, StartAction, StartVerdict
from taskgraph.core.stored.stored_job import Distinction, StoredJob
from taskgraph.core.stored.trials import SavedTrial
from taskgraph.texts import without_login

_AFRESH = "start from scratch with resume='never'"
_OTHER_OPTIONS = (
    "was written by a job with different options: {evidence}. Use the same options to resume from it, give this job "
    "another name="
)
_OUT_OF_DATE = "its finished run is out of date: {changes}{add_steps}"
_LOST_STATE = (
    "the tasks read {paths} through a mapped array, but the file has been emptied, and has lost what earlier epochs "
    "wrote. Map an existing file with mode 'r+' instead of 'w+', or pass a mere work buffer to tg.scratch"
)
_CONTINUE_LOOP = "To continue that run, pass resume='require'"
_KEEP_FINISHED = "To keep finished runs, pass resume='idempotent'"

_REASONS = {
    # These follow "job NAME starts from the beginning, because".
    Reason.NEW: "",
    Reason.INCOMPLETE: "its last run has no complete checkpoint",
    Reason.DAMAGED: "its checkpoints are damaged",
    Reason.NEVER: "it has resume='never'",
    Reason.CANNOT_GROW: "it differs from its finished run: {evidence}",
    Reason.OTHER_NUMBERS: "it differs from its finished run: {evidence}. To continue that run instead, pass "
    "resume='changed'",
    Reason.ENDED: "its last run has finished{other_command}. {keep_finished}",
    Reason.CHANGED: _OUT_OF_DATE,
    Reason.CLEARED: _OUT_OF_DATE,
    Reason.LOST_OUTPUTS: _OUT_OF_DATE,
    Reason.MIXED: "its finished run has resumed across a change that was not confirmed with resume='changed'",
    Reason.UNVOUCHED: "its finished run may be out of date: {evidence}. {vouch}",
    Reason.UNSURE: "its finished run may be out of date: {outside}, and {evidence}. Pass what the result depends on in "
    "inputs=, or build such values in the tasks",
    Reason.NO_FINAL_STATE: "its results cannot be restored from the last checkpoint of its finished run",
    Reason.EFFECTS: "{effects}. If the driver does not need that, pass resume='idempotent'",
    # These follow "job NAME".
    Reason.LOST_FINAL: "has lost its final checkpoint",
    Reason.UNFINISHED: "is unfinished",
    Reason.MORE_EPOCHS: "now has more epochs",
    Reason.NEW_END: "continues beyond its shutdown, since {evidence}",
    Reason.REQUIRED: "has resume='require'",
    Reason.CACHED: "has resume={resume!r}",
    Reason.INTERRUPTED: "had finished when its program was interrupted",
    # These follow "checkpoint NAME of job NAME at PLACE".
    Reason.MISFIT: f"{_OTHER_OPTIONS}, or {_AFRESH}, which abandons the old state",
    Reason.OTHER_INPUTS: f"{_OTHER_OPTIONS}, set inputs= to only what must stay the same, accept the new inputs with "
    f"resume='changed', or {_AFRESH}, which abandons the old state",
    Reason.LOST_STATE: f"is not used, since {_LOST_STATE}. Then {_AFRESH}",
    Reason.STRICT_COMMAND: "is not used. The job is strict, so it will not resume: {doubts}",
    Reason.STRICT_OUTPUTS: "is not used, since {outputs}. The job is strict, so it will not go on without these files. "
    f"Let neither the driver nor its batch script remove or empty them, and {_AFRESH}",
    Reason.CANNOT_EXTEND: f"is of a finished run, which resume='require' cannot continue: {_AFRESH}",
    Reason.UNCLEAR_END: "is of a run that has ended by shutdown. Its parameters are the same, but {evidence}. To go on "
    "from it, pass the new end in inputs=. To get its results, pass epochs={boundary}",
    Reason.UNREADABLE: "is of a finished run, which resume='idempotent' keeps: give this job another name=, or replace "
    "it with resume='auto'",
}
_DISTINCTIONS = {
    None: "",
    Distinction.SAME_PROGRAM: "this program has started that one too, and ",
    Distinction.SAME_BATCH_JOB: "another command of this batch job has started that one, and ",
    Distinction.PASSED_OVER: "its program has gone on without that one, and ",
    Distinction.BETTER_MATCH: "this one matches an earlier job that has finished, and ",
}


def phrases(differences: Iterable[JobDifference]) -> tuple[str, ...]:
    """Return a phrase for each difference, without repeats."""
    return tuple(dict.fromkeys(one.phrase.value.format_map(one._asdict()) for one in differences))


def named(differences: Iterable[JobDifference], most: int = MOST_NAMED) -> str:
    """Return the first few phrases as a part of a sentence."""
    return listed(phrases(differences), "; ", most)


class WordedVerdict(NamedTuple):
    """A verdict with its sentences.

    Attributes
    ----------
    why
        Its reason, and what the user can do about it. Empty if no job was stored.
    warning
        What the user has to know of a job that takes its stored state despite differences, if anything.
    """

    verdict: StartVerdict
    why: str
    warning: str = ""

    def where(self, place: str, name: str) -> str:
        """Say where the checkpoint lies from which a job starts, and why it does."""
        action, remedy = self.verdict.action, self.verdict.remedy
        final = "" if action is StartAction.RESUME else ", the final state of a finished run"
        returns = ", so it returns the results of that run" if action is StartAction.RETURN else ""
        if returns and remedy:
            returns += f". To compute it anyway, pass resume={remedy!r}"
        return f"{place}{final}: job {name!r} {self.why}{returns}"


def worded(verdict: StartVerdict, job: StoredJob | None = None) -> WordedVerdict:
    """Write the sentences of a verdict. One that comes from the table needs its `job`."""
    if job is None:
        return WordedVerdict(verdict, _REASONS[verdict.reason])
    return WordedVerdict(verdict, _why(verdict, job), _warning(verdict, job))


def _why(verdict: StartVerdict, job: StoredJob) -> str:
    is_loop = job.config.needs.results_from == "loops"
    has_other_command = job.select(JobPart.COMMAND) and not job.config.needs.calls_engine
    # A lost output is more tangible than any other cause of staleness, so it is named in preference.
    reason = Reason.LOST_OUTPUTS if verdict.reason in STALE and job.lost_outputs else verdict.reason
    return _REASONS[reason].format(
        evidence=named(verdict.evidence),
        changes=named(job.parameters or job.select(JobPart.TASK_FILES) + job.changes + job.lost_outputs),
        paths=listed(one.subject for one in verdict.evidence),
        outside=named(job.outside),
        outputs=named(job.lost_outputs),
        doubts=_doubts(job),
        effects=_effects(job),
        resume=job.config.resume,
        boundary=job.manifest.name.boundary,
        other_command=", and had other arguments or environment variables" if has_other_command else "",
        add_steps=". To add steps to that run instead, pass resume='require'" if is_loop and job.changes else "",
        keep_finished=_CONTINUE_LOOP if is_loop else _KEEP_FINISHED,
        vouch=_how_to_vouch(job),
    )


def _warning(verdict: StartVerdict, job: StoredJob) -> str:
    if verdict.reason not in GOING_ON | UP_TO_DATE:
        return ""
    config, warnings = job.config, []
    if verdict.reason in UP_TO_DATE:
        lacking = listed(filter(None, [_effects(job), *phrases(job.lost_outputs)]), "; ")
        return lacking and f"job {config.name!r} runs no epoch, although {lacking}"
    lists_own_edits = verdict.reason is Reason.REQUIRED and config.needs.results_from == "loops"
    if job.doubts and not (config.resume == "changed" or job.is_relaunched or lists_own_edits):
        warnings.append(f"the job resumes, although {_doubts(job)}")
    if job.lost_outputs:
        warnings.append(
            f"job {config.name!r} repeats none of its work, although {named(job.lost_outputs)}. To get these files "
            "back, delete the checkpoints of this job"
        )
    if moved := job.select(JobPart.OUTPUT_NAMES):
        warnings.append(
            f"the output of job {config.name!r} is split: {named(moved)}, and the files of the earlier epochs have the "
            "old name. Move them, or use a name that is the same in each run"
        )
    return ". Also, ".join(warnings)


def why_kept(job: StoredJob, name: str, differences: Differences, own_place: str) -> str:
    """Say why the new job, which is stored at `own_place`, leaves a stored job with some name alone."""
    text = f"it differs from job {name!r}, which is kept: {_DISTINCTIONS[job.distinction]}{named(differences)}"
    if job.is_finished and not job.is_shorter:
        return text
    return f"{text}. To continue that job instead, delete {own_place} and pass resume='changed'"


def why_trial_is_kept(trial: SavedTrial, name: str, own_name: str) -> str:
    """Say why a trainer leaves a stored job with some name alone."""
    parts = listed(trial.other_parts) or ("settings" if trial.has_same_item else "loop variables")
    return without_login(
        f"the job starts afresh as {own_name!r}, and keeps the checkpoint of {name!r}, which differs in its {parts}. "
        f"To continue that one instead, delete {trial.job.config.checkpoint}/{own_name} and pass resume='require'"
    )


def lost_state(paths: Iterable[str]) -> str:
    """Say that a job cannot run because of mapped arrays that were emptied, and how to avoid that."""
    return _LOST_STATE.format(paths=listed(paths))


def emptied_logs(name: str, paths: Iterable[str]) -> str:
    """Say that the driver has emptied logs which a job does not write again."""
    return (
        f"the driver has emptied {listed(paths)}, and job {name!r} does not repeat what its earlier epochs have "
        "written there. To keep such a file, open it with mode 'a'"
    )


def no_progress(name: str, why_repeated: str, remedy: str | None) -> str:
    """Say why a program that only repeats its finished jobs must not be run again."""
    option = f", or keep the stored jobs with TASKGRAPH_RESUME={remedy}" if remedy else ""
    return (
        f"The program has come no further since it last computed job {name!r} again, so it must not be requeued. That "
        f"job repeats because {why_repeated}. Remove that cause, or ask for enough time to run the whole script{option}"
    )


def _doubts(job: StoredJob) -> str:
    way = ", or set inputs= to the values that must stay the same" if job.doubts == job.arguments else ""
    return (
        f"{named(job.doubts)}, compared with checkpoint {job.manifest.name} of job {job.config.name!r}. If this is a "
        f"different computation, give it another name=, or {_AFRESH}. If it is the same, confirm that with "
        f"resume='changed'{way}"
    )


def _effects(job: StoredJob) -> str:
    variables = listed(one.subject for one in job.select(JobPart.EFFECTS))
    return variables and f"its epochs change {variables}, which a resume does not restore"


def _how_to_vouch(job: StoredJob) -> str:
    if job.config.needs.results_from == "records":
        return "To reuse the results of its calls, pass resume='require'"
    if job.config.code_version:
        return "It was stored without a code_version. To adopt such jobs, pass resume='changed' once"
    return "To keep finished jobs through such changes, set code_version=, and pass resume='changed' once"
