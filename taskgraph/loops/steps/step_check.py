"""Record the step after each boundary, and judge its repeat on all ranks together (`taskgraph.state.repeats`).

The messages of such a program are not seen, so a rank cannot tell whether a difference has come from another one.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from taskgraph.core.protocol.pacing import RECORD_WEIGHT
from taskgraph.core.protocol.paths import listed, outermost
from taskgraph.core.system.origin import own_work
from taskgraph.core.tasks.stored_code import SAVED_WITH, is_from_other_python
from taskgraph.ids import Epoch
from taskgraph.loops.steps.engine import Engine
from taskgraph.loops.steps.meetings import Meetings
from taskgraph.loops.steps.verification import Verification
from taskgraph.state.comparing.excerpts import Excerpts
from taskgraph.state.registry.gaps import labeled
from taskgraph.state.repeats.divergence import REDUCTION, Agreement, Circumstances, rests_on_samples
from taskgraph.state.repeats.record import StepRecord

_ADVICE = "They depend on state that is not saved. 'taskgraph check' helps to find that state"


class StepCheck:
    """The records of this rank, and their comparison. All ranks make the same calls.

    Parameters
    ----------
    verification
        Gets the outcome of each comparison.
    warn
        Gets the warning if a step differs.
    """

    def __init__(
        self, engine: Engine, meetings: Meetings, verification: Verification, warn: Callable[[str], None]
    ) -> None:
        self._engine, self._meetings, self._verification, self._warn = engine, meetings, verification, warn
        self._boundary: Epoch | None = None
        self._repeat: StepRecord | None = None
        self._spent_s, self._began = 0.0, 0

    def saved(self, *, has_step: bool) -> None:
        """Note that a boundary has been taken. `has_step` is False if it has no work to check, or no step follows."""
        is_useful = has_step and self._engine.ctx._messenger.records.has_use(self._engine.epoch)
        self._boundary, self._began = self._engine.epoch if is_useful else None, time.time_ns()

    def to_record(self) -> Epoch | None:
        """Return the boundary that has just been taken, once, if its next step gets a record."""
        boundary, self._boundary = self._boundary, None
        return boundary

    def record(self, boundary: Epoch, excerpts: Callable[[], Excerpts]) -> None:
        """Record the state one step after a boundary."""
        record, records = StepRecord(excerpts, began=self._began), self._engine.ctx._messenger.records
        data = record.encode()
        with own_work():
            self._engine.call(partial(records.keep, self._meetings.rank, boundary, data))
        self._spent_s += record.spent_s

    def spent_s(self) -> float:
        """Return the cost of the records since the last call, in seconds of a snapshot."""
        spent_s, self._spent_s = self._spent_s, 0.0
        return spent_s * RECORD_WEIGHT

    def resumed(self, excerpts: Callable[[], Excerpts]) -> bool:
        """Look for the record of the snapshot that has been restored. Return whether the next step is compared."""
        first = self._engine.ctx._messenger.records.first_run(self._meetings.rank)
        (has_record,) = self._meetings.meet("at the records", first is not None)
        if has_record:  # `excerpts` may communicate, so a rank without a record calls it too
            self._repeat = StepRecord(excerpts, first)
            if not self._repeat.is_repeat:
                excerpts()
        return bool(has_record)

    def compare(self, step: str, excerpts: Excerpts, given: Circumstances) -> str | None:
        """Compare a step with its first run, and report the outcome. Return the names of lost values, or None."""
        meetings, verification, repeat, self._repeat = self._meetings, self._verification, self._repeat, None
        assert repeat is not None
        given = given._replace(rounding_cause=REDUCTION if verification.config.num_tasks > 1 else given.rounding_cause)
        (is_exposed,) = meetings.meet("at the repeated step", given.is_left_to_chance or bool(repeat.other_cause()))
        given = given._replace(is_left_to_chance=bool(is_exposed), excused=verification.excused)
        own, _, cause = repeat.compare(given, excerpts)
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
                if not repeat.is_repeat and is_from_other_python():
                    why = f"cannot be compared with its first run, which was under Python {SAVED_WITH['Python']}"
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
