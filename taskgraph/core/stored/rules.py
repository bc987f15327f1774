"""Decide what a job does with its stored run. The first row of `TABLE` that applies gives the action and the reason.

Stored work belongs to one computation, and only ``resume="changed"`` continues it with another (`StoredJob.essential`).
Another computation starts afresh, unless it would do so forever. In doubt, a finished job computes again.
"""

from __future__ import annotations

from collections.abc import Callable, Set
from dataclasses import replace
from enum import Enum, Flag, auto
from typing import get_args

from taskgraph.config import Resuming
from taskgraph.core.stored.differences import Differences, JobPart, Phrase
from taskgraph.core.stored.stored_job import StoredJob
from taskgraph.data_classes import NamedTuple, dataclass


class JobStage(Flag):
    """How far the stored job has come."""

    UNFINISHED = auto()
    SHORTER = auto()  # it has completed its epochs, and the new job has more
    FINISHED = auto()


class StartAction(Enum):
    """What a job does with its stored run."""

    AFRESH = auto()
    RESUME = auto()
    CONTINUE = auto()  # go on beyond the end of a finished run
    RETURN = auto()  # restore the final state of a finished run, and end there
    REFUSE = auto()


class Reason(Enum):
    """Why a job does so. `wording` has a sentence for each. The first four apply if the table cannot be used."""

    NEW = auto()
    INCOMPLETE = auto()
    DAMAGED = auto()
    LOST_FINAL = auto()
    NEVER = auto()
    MISFIT = auto()
    OTHER_INPUTS = auto()
    OTHER_COMPUTATION = auto()
    OTHER_PYTHON = auto()
    NOT_CONTINUED = auto()
    AWAITED = auto()
    RESTARTED = auto()
    UNEXPLAINED = auto()
    RESTLESS_FILES = auto()
    LOST_STATE = auto()
    STRICT_OUTPUTS = auto()
    UNFINISHED = auto()
    MORE_EPOCHS = auto()
    NEW_END = auto()
    CANNOT_EXTEND = auto()
    UNCLEAR_END = auto()
    REQUIRED = auto()
    NOT_SKIPPED = auto()
    UNREADABLE = auto()
    ENDED = auto()
    CHANGED = auto()
    UNVOUCHED = auto()
    NO_FINAL_STATE = auto()
    EFFECTS = auto()
    CLEARED = auto()
    LOST_OUTPUTS = auto()
    CACHED = auto()
    INTERRUPTED = auto()


class Rule(NamedTuple):
    """A row of the table. Its condition returns the differences that make it true, or just whether it is."""

    stages: JobStage
    resume: Set[str]
    condition: Callable[[StoredJob], Differences | bool]
    action: StartAction
    reason: Reason


# ---- conditions ----


def _always(job: StoredJob) -> bool:
    return True


def _differs_in(sources: JobPart) -> Callable[[StoredJob], Differences]:
    return lambda job: job.select(sources)


def _is_started_by_user(job: StoredJob) -> bool:
    return not (job.is_relaunched or job.is_requeued)


def _is_other(job: StoredJob) -> Differences:
    return job.essential


def _may_be_other(job: StoredJob) -> Differences | bool:
    """Return the code that only the Python of the stored job could compare, if nothing else differs."""
    return all(one.phrase is Phrase.OTHER_PYTHON for one in job.essential) and job.essential


def _is_other_than_awaited(job: StoredJob) -> Differences | bool:
    """Return why a job would start afresh, if its program has been told that it resumes."""
    return job.is_awaited and (_why_not_skipped(job) if job.is_finished else job.essential)


def _is_other_after_restart(job: StoredJob) -> Differences | bool:
    return not _is_started_by_user(job) and job.essential


def _is_unexplained(job: StoredJob) -> Differences | bool:
    """Return the values that differ without a cause. They would differ in the next run too."""
    return job.is_here and not job.has_cause and job.essential


def _is_repeated_for_files(job: StoredJob) -> Differences | bool:
    """Return what differs, if the stored job had itself started afresh although the program was the same."""
    is_same = job.is_here and job.is_same_program and not job.has_unseen_cause
    return is_same and job.facts.is_repeat and job.essential


def _is_strict_about_outputs(job: StoredJob) -> bool:
    """Return whether a strict job would have to go on without outputs, since computing them again is of no use."""
    return bool(job.config.strict and job.lost_outputs and (job.is_recomputed or job.is_cleared))


def _has_epochs_left(job: StoredJob) -> bool:
    """Return whether the stored job is a graph that has ended before the last epoch of the new one."""
    last = job.manifest
    return job.config.needs.results_from == "exit" and last.final and job.config.epochs != last.name.boundary


def _may_end_later(job: StoredJob) -> Differences | bool:
    return _has_epochs_left(job) and job.select(JobPart.PARAMETERS | JobPart.TASK_FILES | JobPart.DRIVER_FILES)


def _has_unclear_end(job: StoredJob) -> Differences | bool:
    """Return edits that may be a tighter tolerance, or just as well a fix to the code after the job."""
    return _has_epochs_left(job) and job.changes + (() if job.is_vouched else job.outside)


def _cannot_reopen(job: StoredJob) -> bool:
    return not job.can_reopen


def _returns_from_exit(job: StoredJob) -> bool:
    return job.config.needs.results_from == "exit"


def _should_have_exited(job: StoredJob) -> bool:
    """Return whether this is an idempotent `taskgraph.steps` program. It exits earlier if its final state is intact."""
    return job.config.needs.calls_engine and not job.is_relaunched


def _why_not_skipped(job: StoredJob) -> Differences:
    return job.select(JobPart.PROGRAM | JobPart.INPUTS | JobPart.OUTPUTS) if _should_have_exited(job) else ()


def _is_new_computation(job: StoredJob) -> bool:
    """Return whether nothing asks for stored results. A job that ends with its program has nobody to return them to."""
    return job.config.needs.calls_engine or not (job.is_picked_up or job.is_cached)


def _has_changed(job: StoredJob) -> Differences:
    return job.changes


def _unvouched(job: StoredJob) -> Differences:
    """Return the changes in the rest of the program. They count only for the results of a script that has ended."""
    return () if job.is_vouched or job.is_picked_up else job.outside


def _unwanted_effects(job: StoredJob) -> Differences:
    return () if job.is_cached else job.select(JobPart.EFFECTS)


def _has_cleared_outputs(job: StoredJob) -> bool:
    """Return whether the driver itself has removed the outputs, and so asks for them anew."""
    return bool(job.lost_outputs) and job.is_cleared


def _has_first_loss(job: StoredJob) -> bool:
    """Return whether outputs are lost for the first time in this series. A batch script may remove them in each run."""
    return bool(job.lost_outputs) and not job.is_recomputed


def _is_cached(job: StoredJob) -> bool:
    return job.is_cached


# ---- the table ----

_UNFINISHED, _SHORTER, _FINISHED = JobStage
_AFRESH, _RESUME, _CONTINUE, _RETURN, _REFUSE = StartAction
_ANY, _REQUIRE, _IDEMPOTENT = frozenset(get_args(Resuming)), {"require"}, {"idempotent"}
_UNCONFIRMED, _LENIENT = _ANY - {"changed"}, _ANY - {"changed", "require"}
_MISFIT, _OTHER_INPUTS = _differs_in(JobPart.SIZE), _differs_in(JobPart.INPUTS)
_LOST_STATE = _differs_in(JobPart.LOST_STATE)

# fmt: off
TABLE = (
    #    the stored job          resume=       if                        the job    because
    Rule(~JobStage(0),           {"never"},    _is_started_by_user,      _AFRESH,   Reason.NEVER),

    # The stored work is that of another computation.
    Rule(_UNFINISHED | _SHORTER, _UNCONFIRMED, _may_be_other,            _REFUSE,   Reason.OTHER_PYTHON),
    Rule(_UNFINISHED,            _UNCONFIRMED, _is_other_after_restart,  _REFUSE,   Reason.RESTARTED),
    Rule(_UNFINISHED,            _LENIENT,     _is_unexplained,          _REFUSE,   Reason.UNEXPLAINED),
    Rule(_UNFINISHED,            _LENIENT,     _is_repeated_for_files,   _REFUSE,   Reason.RESTLESS_FILES),
    Rule(_UNFINISHED,            _LENIENT,     _is_other_than_awaited,   _REFUSE,   Reason.AWAITED),
    Rule(_UNFINISHED | _SHORTER, _LENIENT,     _is_other,                _AFRESH,   Reason.OTHER_COMPUTATION),
    Rule(_UNFINISHED | _SHORTER, _ANY,         _MISFIT,                  _REFUSE,   Reason.MISFIT),
    Rule(_UNFINISHED | _SHORTER, _REQUIRE,     _is_other,                _REFUSE,   Reason.NOT_CONTINUED),

    # There is work to go on with.
    Rule(_UNFINISHED | _SHORTER, _ANY,         _LOST_STATE,              _REFUSE,   Reason.LOST_STATE),
    Rule(_UNFINISHED | _SHORTER, _LENIENT,     _is_strict_about_outputs, _REFUSE,   Reason.STRICT_OUTPUTS),
    Rule(_UNFINISHED,            _ANY,         _always,                  _RESUME,   Reason.UNFINISHED),
    Rule(_SHORTER,               _ANY,         _always,                  _CONTINUE, Reason.MORE_EPOCHS),

    # The user asks for a finished run as it is: to go on from it, or to get its results.
    Rule(_FINISHED,              _REQUIRE,     _MISFIT,                  _REFUSE,   Reason.MISFIT),
    Rule(_FINISHED,              _REQUIRE,     _LOST_STATE,              _REFUSE,   Reason.LOST_STATE),
    Rule(_FINISHED,              _REQUIRE,     _may_end_later,           _CONTINUE, Reason.NEW_END),
    Rule(_FINISHED,              _REQUIRE,     _OTHER_INPUTS,            _REFUSE,   Reason.OTHER_INPUTS),
    Rule(_FINISHED,              _REQUIRE,     _cannot_reopen,           _REFUSE,   Reason.CANNOT_EXTEND),
    Rule(_FINISHED,              _REQUIRE,     _has_unclear_end,         _REFUSE,   Reason.UNCLEAR_END),
    Rule(_FINISHED,              _REQUIRE,     _returns_from_exit,       _RETURN,   Reason.REQUIRED),
    Rule(_FINISHED,              _REQUIRE,     _always,                  _CONTINUE, Reason.REQUIRED),

    # Otherwise a finished job returns its results only if they are wanted, and nothing speaks against them.
    Rule(_FINISHED,              _IDEMPOTENT,  _is_other_than_awaited,   _REFUSE,   Reason.AWAITED),
    Rule(_FINISHED,              _IDEMPOTENT,  _why_not_skipped,         _AFRESH,   Reason.NOT_SKIPPED),
    Rule(_FINISHED,              _IDEMPOTENT,  _should_have_exited,      _REFUSE,   Reason.UNREADABLE),
    Rule(_FINISHED,              _ANY,         _is_new_computation,      _AFRESH,   Reason.ENDED),
    Rule(_FINISHED,              _ANY,         _has_changed,             _AFRESH,   Reason.CHANGED),
    Rule(_FINISHED,              _ANY,         _unvouched,               _AFRESH,   Reason.UNVOUCHED),
    Rule(_FINISHED,              _ANY,         _cannot_reopen,           _AFRESH,   Reason.NO_FINAL_STATE),
    Rule(_FINISHED,              _ANY,         _unwanted_effects,        _AFRESH,   Reason.EFFECTS),
    Rule(_FINISHED,              _ANY,         _has_cleared_outputs,     _AFRESH,   Reason.CLEARED),
    Rule(_FINISHED,              _ANY,         _has_first_loss,          _AFRESH,   Reason.LOST_OUTPUTS),
    Rule(_FINISHED,              _ANY,         _is_strict_about_outputs, _REFUSE,   Reason.STRICT_OUTPUTS),
    Rule(_FINISHED,              _ANY,         _is_cached,               _RETURN,   Reason.CACHED),
    Rule(_FINISHED,              {"changed"},  _always,                  _RETURN,   Reason.CACHED),
    Rule(_FINISHED,              _ANY,         _always,                  _RETURN,   Reason.INTERRUPTED),
)
# fmt: on

GOING_ON = {Reason.UNFINISHED, Reason.MORE_EPOCHS, Reason.REQUIRED}
"""The reasons for which a job computes on from the stored state."""
UP_TO_DATE = {Reason.CACHED, Reason.INTERRUPTED}
STALE = {Reason.CHANGED, Reason.UNVOUCHED, Reason.NO_FINAL_STATE, Reason.EFFECTS, Reason.CLEARED, Reason.LOST_OUTPUTS}
"""The reasons for which a job computes again although its stored results are wanted."""


@dataclass(frozen=True, slots=True)
class StartVerdict:
    """An action, its reason, and what follows from them.

    Attributes
    ----------
    evidence
        The differences that have made its row apply.
    status
        The exit status of a job that returns its results.
    missing, vouched
        The outputs without which the job goes on or returns, and the changes that ``code_version=`` lets it ignore.
    repeats, is_cleared
        The origin of the stored run whose work the job does again, and whether the program has removed its outputs.
    remedy
        For a job that computes again, the value of ``resume`` that would keep its stored run. For one that returns
        because the user has asked for that, the value that makes it compute.
    """

    action: StartAction = StartAction.AFRESH
    reason: Reason = Reason.NEW
    evidence: Differences = ()
    status: int = 0
    missing: Differences = ()
    vouched: Differences = ()
    repeats: str = ""
    is_cleared: bool = False
    remedy: Resuming | None = None


def decide(job: StoredJob) -> StartVerdict:
    """Return what a job does with its stored run."""
    verdict = _look_up(job, job.config.resume)
    is_refused = verdict.action is _REFUSE and _stage_of(job) is _FINISHED
    if is_refused and job.config.resume == "require" and job.is_relaunched:
        verdict = _look_up(job, "auto")  # a relaunch has to get past the jobs that its earlier attempts have finished
    return _with_consequences(verdict, job)


def _stage_of(job: StoredJob) -> JobStage:
    if job.is_shorter:
        return _SHORTER
    return _FINISHED if job.is_finished else _UNFINISHED


def _look_up(job: StoredJob, resume: Resuming) -> StartVerdict:
    stage = _stage_of(job)
    for rule in TABLE:
        if stage in rule.stages and resume in rule.resume and (found := rule.condition(job)):
            return StartVerdict(rule.action, rule.reason, () if found is True else found, job.status)
    raise AssertionError("each stage ends with a row that always applies")


def _with_consequences(verdict: StartVerdict, job: StoredJob) -> StartVerdict:
    reason, origin = verdict.reason, job.manifest.origin
    if reason in GOING_ON and job.config.resume != "changed":
        return replace(verdict, missing=job.lost_outputs)
    if reason in UP_TO_DATE:
        remedy: Resuming | None = "never" if job.is_interrupted else "auto"
        vouched = job.outside if job.is_vouched else ()
        return replace(verdict, missing=job.lost_outputs, vouched=vouched, remedy=remedy if job.is_cached else None)
    if reason in STALE:
        remedy = "require" if _look_up(job, "require").reason is Reason.REQUIRED else None
        repeats = "" if job.select(JobPart.INPUTS) else origin
        return replace(verdict, repeats=repeats, is_cleared=job.is_cleared, remedy=remedy)
    if reason is Reason.ENDED:
        is_other = job.select(JobPart.COMMAND | JobPart.PARAMETERS)
        return replace(verdict, repeats="" if is_other else origin, remedy="idempotent")
    return replace(verdict, repeats=origin, remedy="auto") if reason is Reason.NEVER else verdict
