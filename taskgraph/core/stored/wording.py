"""Put the verdict on a stored job into sentences. Nothing is decided here, and no rule reads these texts."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from taskgraph.core.protocol.paths import MOST_NAMED, listed
from taskgraph.core.record.words import duration
from taskgraph.core.stored.differences import JobDifference, JobPart
from taskgraph.core.stored.rules import GOING_ON, STALE, UP_TO_DATE, Reason, StartAction, StartVerdict
from taskgraph.core.stored.stored_job import StoredJob
from taskgraph.data_classes import NamedTuple
from taskgraph.spelling import size

_AFRESH = "start from scratch with resume='never'"
_OTHER_OPTIONS = (
    "was written by a job with different options: {evidence}. Use the same options to resume from it, give this job "
    "another name="
)
_WAYS_ON = f"It is kept. Continue it with resume='changed', or {_AFRESH}"
_RESTARTED = (
    "was another computation before taskgraph started it again: {evidence}. Its work is kept. Undo the change, or "
    "continue it with resume='changed'"
)
_TOO_LATE = (
    "is of another computation: {evidence}. It is kept. The program has already begun to resume it, so it starts "
    "afresh in its next launch. To continue the stored job instead, pass resume='changed'"
)
_UNEXPLAINED = (
    "is stored with other values, although the program, its command and its files are the same: {evidence}. "
    f"{_WAYS_ON}. So that the job resumes by itself, make such a value the same in each run, as by a seed, or pass "
    "it to tg.scratch if the result does not depend on it, or give each trial its own name="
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
    Reason.OTHER_COMPUTATION: "{evidence}. It replaces the old job's {work}, whose code is gone. To continue such work "
    "after an edit, pass resume='changed'",
    Reason.ENDED: "its last run has finished{other_command}. {keep_finished}",
    Reason.CHANGED: _OUT_OF_DATE,
    Reason.CLEARED: _OUT_OF_DATE,
    Reason.LOST_OUTPUTS: _OUT_OF_DATE,
    Reason.NOT_SKIPPED: "its finished run is out of date: {evidence}",
    Reason.UNVOUCHED: "its finished run may be out of date: {evidence}. {vouch}",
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
    Reason.OTHER_INPUTS: f"{_OTHER_OPTIONS}, or compute it anew with resume='auto'",
    Reason.NOT_CONTINUED: f"is of another computation: {{evidence}}. {_WAYS_ON}",
    Reason.OTHER_PYTHON: "may be of another computation, since the program or its inputs have changed, and {evidence}. "
    f"It is kept. Resume it with the Python that has saved it, or continue it with resume='changed', or {_AFRESH}",
    Reason.AWAITED: _TOO_LATE,
    Reason.RESTARTED: _RESTARTED,
    Reason.UNEXPLAINED: _UNEXPLAINED,
    Reason.RESTLESS_FILES: f"is not used, and the job would start afresh for the second time in a row: {{changes}}. "
    f"{_WAYS_ON}. So that the job can resume by itself, let it read a copy of its input that does not change",
    Reason.LOST_STATE: f"is not used, since {_LOST_STATE}. Then {_AFRESH}",
    Reason.STRICT_OUTPUTS: "is not used, since {outputs}. Let neither the driver nor its batch script remove "
    f"or empty these files, and {_AFRESH}. To go on without them, pass strict=False",
    Reason.CANNOT_EXTEND: f"is of a finished run, which resume='require' cannot continue: {_AFRESH}",
    Reason.UNCLEAR_END: "is of a run that has ended by shutdown. Its parameters are the same, but {evidence}. To go on "
    "from it, pass the new end in inputs=. To get its results, pass epochs={boundary}",
    Reason.UNREADABLE: "is of a finished run, which resume='idempotent' keeps: give this job another name=, or replace "
    "it with resume='auto'",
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
    files = JobPart.DRIVER_FILES if reason is Reason.RESTLESS_FILES else JobPart(0)
    return _REASONS[reason].format(
        evidence=named(verdict.evidence),
        changes=named(job.select(files) + job.changes + job.lost_outputs),
        paths=listed(one.subject for one in verdict.evidence),
        outputs=named(job.lost_outputs),
        work=_work(job),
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
    if job.lost_outputs:
        warnings.append(
            f"job {config.name!r} repeats none of its work, although {named(job.lost_outputs)}. To get these files "
            "back, delete the checkpoints of this job"
        )
    if moved := [one._replace(old=repr(one.old), new=repr(one.new)) for one in job.select(JobPart.OUTPUT_NAMES)]:
        warnings.append(
            f"the output of job {config.name!r} is split: {named(moved)}, and the files of the earlier epochs have the "
            "old name. Move them, or use a name that is the same in each run"
        )
    return ". Also, ".join(warnings)


def why_kept(job: StoredJob, name: str, own_place: str) -> str:
    """Say why the new job, which is stored at `own_place`, leaves a stored job with some name alone."""
    found = job.select(JobPart.DRIVER_FILES) + (job.essential or job.outside)
    text = f"{named(found)}. Job {name!r} is kept for its own command, with {_work(job)}"
    if job.is_finished and not job.is_shorter:
        return text
    return f"{text}. To continue that one instead, delete {own_place} and pass resume='changed'"


def unexplained(evidence: str) -> str:
    """Say why a job stops whose restore has found other values. The text follows the name of the job."""
    return _UNEXPLAINED.format(evidence=evidence)


def restarted(evidence: str, *, has_store: bool) -> str:
    """Say why a job stops whose program was edited before its relaunch. The text follows the name of the job."""
    if has_store:
        return _RESTARTED.format(evidence=evidence)
    return (
        f"was another computation before taskgraph started it again: {evidence}. It has no checkpoints, so it has to "
        "start from the beginning. Edit a copy while a job runs"
    )


def found_late(evidence: str, *, starts_afresh: bool) -> str:
    """Say why a job stops that has begun to resume another computation. The text follows the name of the job."""
    return (_TOO_LATE if starts_afresh else _REASONS[Reason.NOT_CONTINUED]).format(evidence=evidence)


def rivals(jobs: Mapping[str, StoredJob], place: str) -> str:
    """Say that ``resume="changed"`` could continue any of some jobs."""
    lines = (f"\n  {name}, with {_work(job)}: {named(job.essential)}" for name, job in jobs.items())
    return (
        f"resume='changed' could continue several jobs at {place}. Move the others away, or use the command line and "
        f"the inputs= of the one that you mean:{''.join(lines)}"
    )


def _work(job: StoredJob) -> str:
    time = "" if job.worked_s is None else f"{duration(job.worked_s)} of "
    return f"{time}work ({size(sum(job.manifest.sizes))})"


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


def _effects(job: StoredJob) -> str:
    variables = listed(one.subject for one in job.select(JobPart.EFFECTS))
    return variables and f"its epochs change {variables}, which a resume does not restore"


def _how_to_vouch(job: StoredJob) -> str:
    if job.config.needs.results_from == "records":
        return "To reuse the results of its calls, pass resume='require'"
    if job.config.code_version:
        return "It was stored without a code_version. To adopt such jobs, pass resume='changed' once"
    return "To keep finished jobs through such changes, set code_version=, and pass resume='changed' once"
