"""Which checkpoints a trainer gets, among those of all jobs with its name: the trials of a sweep, or an edited job.

1. A job that began in the same way wins, also if it now has more steps and a longer schedule.
2. Otherwise the script may have been edited. Its job is the newest one that had the same position in the program.
3. An unfinished job is resumed with the edits, unless a sweep has gone on past it.
4. A finished job with other settings is continued only on request. Otherwise it is kept, and the new one starts afresh.
5. The earlier jobs of this run are other trials. One is continued only on request, or by another attempt at it.
6. A job that a loop has started for another item is another trial if its steps or settings differ, even unfinished.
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
    """Choose the number of a job. `used` are those of this run's earlier jobs, and `insists` asks to continue one."""

    def is_equal(number: int, trial: SavedTrial) -> bool:
        if number in used and not insists and (trial.is_finished or trial.began != own):
            return False
        if trial.is_shorter and not (trial.has_same_item or insists):
            return False
        began = trial.began._replace(lengths=own.lengths) if trial.began and trial.is_shorter else trial.began
        return trial.fits and trial.has_same_objective and began == own

    def is_edited(number: int, trial: SavedTrial) -> bool:
        if number in used:  # as in a notebook
            return insists and trial.began is not None and trial.began.weights == own.weights
        return trial.position == position

    if equal := [number for number, trial in trials.items() if is_equal(number, trial)]:
        return Choice(min(equal, key=lambda one: (trials[one].began != own, trials[one].position != position, one)))
    free = next(number for number in count(1) if number not in trials and number not in used)
    if not (edited := [number for number, trial in trials.items() if is_edited(number, trial)]):
        has_failed = bool(used) and used[-1] in trials and not trials[used[-1]].is_finished
        return Choice(free, used[-1] if has_failed else None)
    number = max(edited, key=lambda one: trials[one].written)
    trial = trials[number]
    if insists or trial.began is None:
        return Choice(number)
    has_same_lengths = trial.has_same_item if trial.is_shorter else trial.began.lengths == own.lengths
    has_same_settings = trial.has_same_objective and trial.began.rates == own.rates and has_same_lengths
    is_newest = all(other.written <= trial.written for one, other in trials.items() if one not in used)
    takes_edits = is_newest and trial.has_same_item and not trial.is_finished
    return Choice(number) if has_same_settings or takes_edits else Choice(free, number)
