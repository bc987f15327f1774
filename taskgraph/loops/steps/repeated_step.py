"""Use the first step that is repeated after a failure as a test of the snapshot.

One step after each boundary, each rank notes excerpts of its state beside the snapshots of its host. A relaunch that
resumes from this boundary finds the note, and compares when it has made that step again.
"""

from __future__ import annotations

import ctypes
import itertools
import marshal
import os
import re
import threading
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
from taskgraph.loops.steps.meetings import Meetings
from taskgraph.loops.steps.verification import Verification
from taskgraph.state.excerpts import Excerpt, Excerpts
from taskgraph.state.gaps import labeled

NOTES = 4
"""The number of notes that a rank keeps. With backups, a job may resume from a boundary before the last one."""

_ADVICE = (
    "They depend on state that is not saved, unless the step uses random numbers without a seed, or receives messages "
    "in a varying order. 'taskgraph check' helps to find that state"
)
_OPENMP = re.compile(r"/\S*/lib[gi]?omp[-.\d]\S*$", re.MULTILINE)
_THREAD_COUNTS = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMBA_NUM_THREADS")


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
            self._before = restored()
        return bool(has_note)

    def compare(self, step: str, excerpts: Excerpts, given: Circumstances) -> str | None:
        """Compare a step with its first run, and report the outcome. Return the names of lost values, or None."""
        meetings, verification = self._meetings, self._verification
        cause = _rounding_cause(excerpts, verification.config.num_tasks) or given.rounding_cause
        longest_s = max(self._first_s, time.monotonic() - self._began)
        given = given._replace(rounding_cause=cause, longest_s=longest_s, excused=verification.excused)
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
                    "uninitialized memory or amplified rounding errors, but state may also have been lost"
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
    if _may_compute_in_threads():
        return THREADS
    return REDUCTION if ranks > 1 else ""


def _may_compute_in_threads() -> bool:
    """Return whether the program or its libraries may use several threads.

    BLAS and OpenMP start one thread for each CPU that the process may use, unless a variable says otherwise. Counting
    the threads of the process would not do, because MPI and gRPC have some of their own.
    """
    counts = [os.environ[name].strip() for name in _THREAD_COUNTS if name in os.environ]
    has_pool = any(count != "1" for count in counts) if counts else len(os.sched_getaffinity(0)) > 1
    others = (thread for thread in threading.enumerate() if thread is not threading.current_thread())
    has_workers = any(not thread.daemon and not thread.name.startswith("taskgraph") for thread in others)
    return has_pool or has_workers or _openmp_threads() > 1


def _openmp_threads() -> int:
    """Return the size of the largest OpenMP pool in this process. A library may have set it, whatever the CPUs are."""
    sizes = [1]
    with own_work(), suppress(OSError):
        for path in set(_OPENMP.findall(Path("/proc/self/maps").read_text(encoding="utf-8", errors="replace"))):
            with suppress(OSError, AttributeError):
                sizes.append(ctypes.CDLL(path, os.RTLD_NOLOAD).omp_get_max_threads())
    return max(sizes)
