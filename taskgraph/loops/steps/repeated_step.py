"""Use the first step that is repeated after a failure as a test of the snapshot.

One step after each boundary, each rank notes excerpts of its state beside the snapshots of its host. A relaunch that
resumes from this boundary finds the note, and compares when it has made that step again.
"""

from __future__ import annotations

import itertools
import marshal
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from taskgraph.core.protocol.paths import listed, outermost
from taskgraph.core.system.files import open_private
from taskgraph.core.system.origin import own_work
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.loops.resume.divergence import (
    DEVICE,
    REDUCTION,
    THREADS,
    Agreement,
    Circumstances,
    compare,
    rests_on_samples,
)
from taskgraph.loops.resume.threads import may_compute_in_threads
from taskgraph.loops.steps.meetings import Meetings
from taskgraph.loops.steps.verification import Verification
from taskgraph.state import seeds
from taskgraph.state.excerpts import Excerpt, Excerpts
from taskgraph.state.gaps import labeled

NOTES = 4
"""The number of notes that a rank keeps. With backups, a job may resume from a boundary before the last one."""

_ADVICE = "They depend on state that is not saved. 'taskgraph check' helps to find that state"


class StepNotes:
    """The notes of one rank, in a directory that the next launch on this host inherits.

    Each belongs to a snapshot, which is known by the time at which this rank has taken it.
    """

    def __init__(self, directory: Path, rank: int) -> None:
        self._paths = [directory / f"step-{rank}-{number}" for number in range(NOTES)]
        self._next = itertools.cycle(self._paths)

    def write(self, snapshot: int, excerpts: Excerpts) -> None:
        """Replace the oldest note. Without room there is none."""
        data = marshal.dumps((snapshot, time.time_ns(), {path: tuple(one) for path, one in excerpts.items()}))
        with own_work(), suppress(OSError), open(next(self._next), "wb", opener=open_private) as file:
            file.write(data)

    def read(self, snapshot: int) -> tuple[Excerpts, float] | None:
        """Return the note for a snapshot, if there is one, and how many seconds after the snapshot it was written."""
        for path in self._paths:
            with own_work(), suppress(OSError, EOFError, ValueError, TypeError):  # a kill may have cut it short
                taken, written, excerpts = marshal.loads(path.read_bytes())
                if taken == snapshot:
                    return {path: Excerpt(*one) for path, one in excerpts.items()}, (written - taken) / 1e9
        return None


class RepeatedStep:
    """The notes of this rank, and their comparison. All ranks make the same calls.

    Parameters
    ----------
    verification
        Gets the outcome of each comparison.
    attempt
        This launch. None: nobody would launch the job again.
    warn
        Gets the warning if a step differs.

    Attributes
    ----------
    notes
        None: this job takes none.
    """

    def __init__(
        self,
        meetings: Meetings,
        verification: Verification,
        attempt: SupervisedAttempt | None,
        warn: Callable[[str], None],
    ) -> None:
        self._warn = warn
        self._meetings, self._verification, self._attempt = meetings, verification, attempt
        self.notes: StepNotes | None = None
        self._snapshot: int | None = None
        self._first: Excerpts = {}
        self._before: Excerpts = {}
        self._spent_s = self._first_s = self._began = 0.0
        self._unseeded = 0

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

    def resumed(self, snapshot: int, restored: Callable[[], Excerpts]) -> bool:
        """Look for the notes of the snapshot that has been restored. Return whether the next step is compared."""
        if self.notes is None or self._attempt is None or not self._attempt.number:
            return False
        note = self.notes.read(snapshot)
        (self._first, self._first_s), self._began = note or ({}, 0.0), time.monotonic()
        (has_note,) = self._meetings.meet("at the notes", note is not None)
        if has_note:
            self._before, self._unseeded = restored(), seeds.requests_for_entropy()
        return bool(has_note)

    def compare(self, step: str, excerpts: Excerpts, given: Circumstances) -> str | None:
        """Compare a step with its first run, and report the outcome. Return the names of lost values, or None."""
        meetings, verification = self._meetings, self._verification
        cause = _rounding_cause(excerpts, verification.config.num_tasks) or given.rounding_cause
        longest_s = max(self._first_s, time.monotonic() - self._began)
        given = given._replace(rounding_cause=cause, longest_s=longest_s, excused=verification.excused)
        has_drawn = seeds.requests_for_entropy() > self._unseeded
        (is_left_to_chance,) = meetings.meet("at the repeated step", has_drawn or given.is_left_to_chance)
        given = given._replace(is_left_to_chance=bool(is_left_to_chance), pid=os.getpid())
        own = compare(self._before, self._first, excerpts, given)
        self._before = self._first = {}
        (is_sampled,) = meetings.meet("after the repeated step", rests_on_samples(own, excerpts))
        names = listed(outermost(own.paths)) + (f" on rank {meetings.rank}" if meetings.rank else "")
        worst, names = meetings.highest(
            own.agreement, f"{names}, which {cause} can cause" if own.agreement is Agreement.ROUNDED else names
        )
        match Agreement(worst):
            case Agreement.UNKNOWN:
                why = "changed no numbers that taskgraph can read, apart from counters"
                if is_sampled:
                    why = "changed no numbers in the samples that taskgraph takes of large arrays"
                verification.lacks(f"{step} was repeated, but {why}")
            case Agreement.SAME | Agreement.ROUNDED:
                how = "gave the same values" if worst == Agreement.SAME else f"differs only by rounding in {names}"
                if is_sampled:
                    how += " (some values were only sampled)"
                verification.agreed(f"{step} was repeated and {how}")
            case Agreement.DOUBTFUL:
                self._warn(
                    f"{step} was repeated and gave different values for {names}. The cause may be a clock, a cache, "
                    "uninitialized memory, amplified rounding errors, random numbers without a seed or the order of "
                    "messages, but state may also have been lost"
                )
                verification.doubted(step, own.paths if own.agreement is Agreement.DOUBTFUL else ())
            case Agreement.DIFFERENT:
                self._warn(labeled(f"{step} was repeated and gave different values for {names}. {_ADVICE}"))
                return names
        return None


def _rounding_cause(excerpts: Excerpts, ranks: int) -> str:
    """Return what can reorder a sum in this process, or an empty string."""
    if any(excerpt.is_on_device for excerpt in excerpts.values()):
        return DEVICE
    if may_compute_in_threads():
        return THREADS
    return REDUCTION if ranks > 1 else ""
