"""Use the first step that runs again after a failure as a test of the snapshot.

One step after each boundary, each rank notes excerpts of its state beside the snapshots of its host. A relaunch that
resumes from this boundary finds the note, and compares when it has made that step again.
"""

from __future__ import annotations

import itertools
import marshal
import math
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from taskgraph.notices import say
from taskgraph.resume.divergence import Agreement, Habits, StepComparison, compare
from taskgraph.state.excerpts import Excerpt, Excerpts, outermost
from taskgraph.state.origin import own_work
from taskgraph.steps_loop.meetings import Meetings
from taskgraph.system.files import open_private
from taskgraph.system.supervised import SupervisedAttempt

NOTES = 4
"""A rank keeps so many. With backups, a job may resume from a boundary before the last one."""
MOST_NAMES = 5

_NOT_COMPARED = "the repeated steps could not be compared with their first run"
_ADVICE = (
    "They depend on state that is not saved, unless the step uses random numbers without a seed, or messages in a "
    "varying order. 'taskgraph check' helps to find that state"
)


class StepNotes:
    """The notes of one rank, in a directory that the next launch on this host inherits.

    Each belongs to a snapshot, which is known by the time at which this rank has taken it.
    """

    def __init__(self, directory: Path, rank: int) -> None:
        self._paths = [directory / f"step-{rank}-{number}" for number in range(NOTES)]
        self._next = itertools.cycle(self._paths)

    def write(self, snapshot: int, excerpts: Excerpts) -> None:
        """Replace the oldest note. Without room there is none."""
        data = marshal.dumps((snapshot, {path: tuple(one) for path, one in excerpts.items()}))
        with own_work(), suppress(OSError), open(next(self._next), "wb", opener=open_private) as file:
            file.write(data)

    def read(self, snapshot: int) -> Excerpts | None:
        """Return the note for a snapshot, if there is one."""
        for path in self._paths:
            with own_work(), suppress(OSError, EOFError, ValueError, TypeError):  # a kill may have cut it short
                taken, excerpts = marshal.loads(path.read_bytes())
                if taken == snapshot:
                    return {path: Excerpt(*one) for path, one in excerpts.items()}
        return None


class RepeatedStep:
    """The notes of this rank, and their comparison. All ranks make the same calls.

    Parameters
    ----------
    attempt
        This launch. None: nobody would launch the job again.

    Attributes
    ----------
    notes
        None: this job takes none.
    """

    def __init__(self, meetings: Meetings, attempt: SupervisedAttempt | None) -> None:
        self._meetings, self._attempt = meetings, attempt
        self.notes: StepNotes | None = None
        self._snapshot: int | None = None
        self._first: Excerpts = {}
        self._before: Excerpts = {}
        self._spent_s = 0.0

    def keep_beside(self, snapshots: Path) -> None:
        """Take notes, given the directory of the snapshots."""
        if self._attempt is not None:
            self.notes = StepNotes(snapshots, self._meetings.rank)

    def saved(self, snapshot: int | None) -> None:
        """Note that a boundary has been taken. None: it has no work to check, or no step follows."""
        self._snapshot = None if self.notes is None else snapshot

    def to_note(self) -> int | None:
        """Return the snapshot that has just been taken, once, if its next step gets a note."""
        snapshot, self._snapshot = self._snapshot, None
        return snapshot

    def note(self, snapshot: int, excerpts: Callable[[], Excerpts]) -> None:
        """Note the state one step after a snapshot."""
        assert self.notes is not None
        began = time.monotonic()
        self.notes.write(snapshot, excerpts())
        self._spent_s += time.monotonic() - began

    def spent_s(self) -> float:
        """Return the time that notes have taken since the last call."""
        spent_s, self._spent_s = self._spent_s, 0.0
        return spent_s

    def resumed(self, snapshot: int, excerpts: Callable[[], Excerpts]) -> bool:
        """Look for the notes of the snapshot that has been restored. Return whether the next step is compared."""
        if self.notes is None or self._attempt is None or not self._attempt.number:
            return False
        note = self.notes.read(snapshot)
        self._first = note or {}
        is_paused = replace(self._attempt, number=self._attempt.number - 1).is_paused
        has_note, was_paused = self._meetings.meet("at the notes", note is not None, is_paused)
        if has_note:
            self._before = excerpts()
        elif not was_paused:
            self._say(f"{_NOT_COMPARED}: no step after the snapshot had finished, or its values are lost")
        return bool(has_note)

    def compare(self, step: str, excerpts: Excerpts, habits: Habits) -> str | None:
        """Say how a step compares with its first run. Return the names of what differs on the worst rank, or None."""
        own = compare(self._before, self._first, excerpts, habits)
        self._before = self._first = {}
        meetings = self._meetings
        worst = Agreement(int(meetings.meet("behind the repeated step", own.agreement)[0]))
        claim = -meetings.rank if own.agreement is worst else -math.inf
        rank, rounding = meetings.meet("at its outcome", claim, own.rounding)
        names = meetings.broadcast(_names(own, meetings.rank), int(-rank))
        self._say(_outcome(step, worst, names, rounding))
        return names if worst is Agreement.DIFFERENT else None

    def _say(self, text: str) -> None:
        if self._meetings.rank == 0:
            say(text)


def _names(comparison: StepComparison, rank: int) -> str:
    paths = outermost(comparison.paths)
    more = f" and {len(paths) - MOST_NAMES} more" * (len(paths) > MOST_NAMES)
    return ", ".join(paths[:MOST_NAMES]) + more + f" on rank {rank}" * (rank > 0)


def _outcome(step: str, agreement: Agreement, names: str, rounding: float) -> str:
    if agreement is Agreement.UNKNOWN:
        return f"{_NOT_COMPARED}: the state has no numbers that taskgraph can read"
    if agreement is Agreement.DIFFERENT:
        return f"NOT PROTECTED: {step} has run again, and has given other values to {names}. {_ADVICE}"
    same = f"{step} has run again, and has given the same values"
    if rounding or agreement is Agreement.ROUNDED:
        same += f" up to rounding ({rounding:.0e} of what it changes)"
    unsure = f", except for what may be measured times or unused memory: {names}"
    return same + unsure * (agreement is Agreement.UNSURE)
