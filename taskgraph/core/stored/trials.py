"""Choose a trainer's checkpoints among the stored jobs of its name.

A script may run several trainers under one name, as the trials of a sweep, and the user may edit it between two runs.
So a stored job with other settings is either another trial, which must be kept, or this job before an edit, which
should be continued. `choose_trial` asks three questions in order:

1. **Did a stored job begin exactly like this one?** Then it is this one, even if it had fewer steps.
2. **Was a stored job at this place in the program?** If not, this job is new.
3. **Is that job this one before an edit?** The first row that applies decides:

==========================================================================  ===============
the stored job                                                              is
==========================================================================  ===============
is asked for with ``resume="require"`` or ``"changed"``, or too old to tell  this one
differs only in its first weights, its data or its constants                this one
has finished                                                                another trial
was started by a loop for another item                                      another trial
is older than another stored job, so the sweep has gone on without it       another trial
is the last one that the script worked on                                   this one
==========================================================================  ===============

`rules` then says what the job does with the checkpoints that it has got.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import count
from typing import NamedTuple

from taskgraph.core.stored.choice import NumberChoice
from taskgraph.core.stored.differences import JobPart
from taskgraph.core.stored.stored_job import StoredJob


class TrialStart(NamedTuple):
    """Digests of how a trainer began, as its checkpoints store them.

    Attributes
    ----------
    constants
        The numbers and texts that the loss and the data read.
    rates, lengths
        See `ScriptSettings.digests`.
    """

    weights: int
    data: int
    constants: int
    rates: int
    lengths: int


class SavedTrial(NamedTuple):
    """A stored job, and what the trainer has read in its newest checkpoint.

    Attributes
    ----------
    began
        How it began, or None if the checkpoint is too old to tell.
    position
        How many trainers of this name its program had started, including itself.
    other_parts
        The parts of its objective that differ (`taskgraph.training.objective`). Empty if the checkpoint does not tell.
    has_same_item
        Whether the variables of the loops around it had the same values. True if the checkpoint does not tell.
    """

    job: StoredJob
    began: TrialStart | None
    position: int
    other_parts: Sequence[str]
    has_same_item: bool

    @property
    def fits(self) -> bool:
        """Whether the options of the new job allow a resume from it."""
        is_confirmed = self.job.config.resume == "changed"
        return not self.job.select(JobPart.SIZE if is_confirmed else JobPart.SIZE | JobPart.INPUTS)

    @property
    def is_shorter(self) -> bool:
        """Whether the new job has more steps. The stored one need not have finished."""
        return (self.job.manifest.epochs or 0) < (self.job.config.epochs or 0)


def choose_trial(
    own: TrialStart, position: int, trials: Mapping[int, SavedTrial], used: Sequence[int], *, insists: bool
) -> NumberChoice:
    """Choose the number of a job.

    Parameters
    ----------
    own, position
        How the job begins, and its position among the trainers of its name.
    trials
        The stored jobs, by number.
    used
        The numbers that earlier trainers of this run have taken, in order.
    insists
        Whether the user has asked to continue a stored job.
    """
    trials = {number: _with_presumed_start(trial, own) for number, trial in trials.items()}
    same = [one for one, trial in trials.items() if _began_alike(own, trial, is_used=one in used, insists=insists)]
    if same:  # prefer one with the same schedule, and then one at the same position
        return NumberChoice(
            min(same, key=lambda one: (trials[one].began != own, trials[one].position != position, one))
        )

    unused = next(number for number in count(1) if number not in trials and number not in used)
    of_earlier_runs = {number: trial for number, trial in trials.items() if number not in used}
    here = [number for number, trial in of_earlier_runs.items() if trial.position == position]
    if insists:  # a cell of a notebook runs again, with the same model
        here += [one for one in used if one in trials and (began := trials[one].began) and began.weights == own.weights]
    if not here:
        has_failed = bool(used) and used[-1] in trials and not trials[used[-1]].job.is_finished
        return NumberChoice(unused, kept=used[-1] if has_failed else None)

    number = max(here, key=lambda one: trials[one].job.manifest.written)
    written = trials[number].job.manifest.written
    is_newest = all(other.job.manifest.written <= written for other in of_earlier_runs.values())
    if insists or _is_earlier_version(own, trials[number], is_newest=is_newest):
        return NumberChoice(number)
    return NumberChoice(unused, kept=number)


def _with_presumed_start(trial: SavedTrial, own: TrialStart) -> SavedTrial:
    """Let equal ``inputs=`` identify a job whose checkpoint is too old to tell how it began."""
    return trial._replace(began=own) if trial.began is None and trial.fits and trial.job.config.inputs else trial


def _began_alike(own: TrialStart, trial: SavedTrial, *, is_used: bool, insists: bool) -> bool:
    """Answer the module's first question. `is_used` is True if a trainer of this run has written the stored job."""
    if trial.began is None or not trial.fits or trial.other_parts:
        return False
    if not insists:
        is_retry = not trial.job.is_finished and trial.began == own
        sweeps_over_steps = trial.is_shorter and not trial.has_same_item
        if (is_used and not is_retry) or sweeps_over_steps:
            return False
    # More steps stretch the schedule of the learning rate.
    return own == (trial.began._replace(lengths=own.lengths) if trial.is_shorter else trial.began)


def _is_earlier_version(own: TrialStart, trial: SavedTrial, *, is_newest: bool) -> bool:
    """Answer the module's third question, unless the user has asked to continue a stored job."""
    if trial.began is None:
        return True
    has_same_schedule = trial.has_same_item if trial.is_shorter else trial.began.lengths == own.lengths
    if not trial.other_parts and trial.began.rates == own.rates and has_same_schedule:
        return True
    return not trial.job.is_finished and trial.has_same_item and is_newest
