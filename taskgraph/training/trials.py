"""Choose a trainer's checkpoints among the stored jobs of its name.

A script may run several trainers under one name, as the trials of a sweep, and the user may edit it between two runs.
So a stored job with other settings is either another trial, which must be kept, or this job before an edit, which
should be continued. `choose` asks three questions in order:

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

`taskgraph.core.protocol.stored_jobs.decide` then says what the job does with the checkpoints that it has got.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import count
from typing import NamedTuple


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
    """The newest checkpoint of an earlier job.

    Attributes
    ----------
    began
        None if it does not tell.
    position
        How many trainers of this name its program had started, including itself.
    fits
        Whether the options of the new job allow a resume from it.
    is_shorter
        Whether the new job has more steps.
    has_same_objective
        See `taskgraph.training.objective`. True if the checkpoint does not tell.
    has_same_item
        Whether the variables of the loops around it had the same values. True if the checkpoint does not tell.
    """

    began: TrialStart | None
    position: int
    written: float
    is_finished: bool
    fits: bool = True
    is_shorter: bool = False
    has_same_objective: bool = True
    has_same_item: bool = True


class Choice(NamedTuple):
    """The number of the job, and that of one which it leaves alone although it may be meant to continue it."""

    number: int
    kept: int | None = None


def choose(
    own: TrialStart, position: int, trials: Mapping[int, SavedTrial], used: Sequence[int], *, insists: bool
) -> Choice:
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
    same = [one for one, trial in trials.items() if _began_alike(own, trial, is_used=one in used, insists=insists)]
    if same:  # prefer one with the same schedule, and then one at the same position
        return Choice(min(same, key=lambda one: (trials[one].began != own, trials[one].position != position, one)))

    unused = next(number for number in count(1) if number not in trials and number not in used)
    of_earlier_runs = {number: trial for number, trial in trials.items() if number not in used}
    here = [number for number, trial in of_earlier_runs.items() if trial.position == position]
    if insists:  # a cell of a notebook runs again, with the same model
        here += [one for one in used if one in trials and (began := trials[one].began) and began.weights == own.weights]
    if not here:
        has_failed = bool(used) and used[-1] in trials and not trials[used[-1]].is_finished
        return Choice(unused, kept=used[-1] if has_failed else None)

    number = max(here, key=lambda one: trials[one].written)
    is_newest = all(other.written <= trials[number].written for other in of_earlier_runs.values())
    if insists or _is_earlier_version(own, trials[number], is_newest=is_newest):
        return Choice(number)
    return Choice(unused, kept=number)


def _began_alike(own: TrialStart, trial: SavedTrial, *, is_used: bool, insists: bool) -> bool:
    """Answer the first question. `is_used`: an earlier trainer of this run has written the stored job."""
    if trial.began is None or not trial.fits or not trial.has_same_objective:
        return False
    if not insists:
        is_retry = not trial.is_finished and trial.began == own
        sweeps_over_steps = trial.is_shorter and not trial.has_same_item
        if (is_used and not is_retry) or sweeps_over_steps:
            return False
    # More steps stretch the schedule of the learning rate.
    return own == (trial.began._replace(lengths=own.lengths) if trial.is_shorter else trial.began)


def _is_earlier_version(own: TrialStart, trial: SavedTrial, *, is_newest: bool) -> bool:
    """Answer the third question, for a user who does not insist."""
    if trial.began is None:
        return True
    has_same_schedule = trial.has_same_item if trial.is_shorter else trial.began.lengths == own.lengths
    if trial.has_same_objective and trial.began.rates == own.rates and has_same_schedule:
        return True
    return not trial.is_finished and trial.has_same_item and is_newest
