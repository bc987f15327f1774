"""Judge whether a repeated step has produced the same values as its first run. This module does no I/O.

Each value that differs falls into one of three classes, and the worst class decides the outcome.

1. A difference is *rounding* if something in the process can reorder a sum, the difference is within the precision of
   the value's type, and it is small compared with what the step has changed.
2. A difference is *doubtful* if it may have a cause other than lost state: a clock, uninitialized memory, rounding
   errors that the step has amplified, entropy, the order of messages, or a cache that an object does not save. It is
   listed, but it neither ends nor verifies the job.
3. Any other difference means that state was lost.

Equal values are evidence only if the step has computed some of them. A step counter proves nothing.
"""

from __future__ import annotations

import math
import re
import time
from collections.abc import Collection
from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

from taskgraph.core.protocol.paths import differing, matches
from taskgraph.data_classes import NamedTuple
from taskgraph.state.comparing.clocks import is_name_of_time, times_among
from taskgraph.state.comparing.excerpts import SAMPLED, UNREAD, UNREADABLE, Excerpt, Excerpts, changed

_ROUNDING_ULPS = 256
"""Reordering a sum of n terms changes it by about sqrt(n) units in the last place."""
_LAST_PLACES = 8
"""A difference of this many units in the last place may be rounding, however little the step has changed."""
_PART_OF_CHANGE = 0.05
"""The largest fraction of a step's change that may be rounding. Lost state alters much more: without its momentum, an
optimizer takes a tenth of its step."""
_AMPLIFIED = 1e-3
"""The fraction of a step's change up to which an iterative solver may amplify rounding errors."""
_NOISE_ULPS = 1000
"""A value within this many units in the last place of the largest array may be nothing but rounding errors."""
_MOST_TIMES = 8
"""The number of entries that one step may add to an array of measured times."""
_MAJORITY = 4
"""If rounded arrays outnumber the different values by this factor, the latter may follow from the rounding."""
_NAMES_OF_THREADS = ("Thread", "ThreadPool", "ThreadPoolExecutor", "as_completed", "imap_unordered", "prange")
_NAMES_OF_CHANCE = re.compile(
    r"urandom|SystemRandom|uuid[14]|token_(bytes|hex|urlsafe)|ANY_SOURCE|Get_source|(i?m?probe|(wait|test)(any|some))"
    r"|get_nowait|qsize|is_alive|poll|recv_?(into|from)|readline|fetch(one|all)|urlopen|connect",
    re.IGNORECASE,
)
"""The functions that return entropy, whichever message comes first, or what another thread or program has to say."""
_SINGLE = float(np.finfo(np.float32).eps)

DEVICE, THREADS, REDUCTION = "a device", "threads", "a reduction over the ranks"
"""The causes of rounding, as messages name them."""


class Agreement(IntEnum):
    """How two runs of a step compare. The job's outcome is the maximum over its ranks."""

    UNKNOWN = 0
    SAME = 1
    ROUNDED = 2
    DOUBTFUL = 3
    DIFFERENT = 4


class StepComparison(NamedTuple):
    """The outcome for one rank, and the paths of the values that have caused it."""

    agreement: Agreement
    paths: tuple[str, ...] = ()


class Circumstances(NamedTuple):
    """What can make two runs of a step differ although no state is lost, or agree although some is.

    Attributes
    ----------
    rounding_cause
        What can reorder a sum in this process, such as `THREADS`. Empty if nothing can.
    longest_s
        An upper bound on the duration of either run of the step.
    excused
        The paths and patterns that a passed check has allowed to differ.
    temporaries
        The variables that each step assigns before it reads them, such as the loop variable.
    has_scratch
        Whether the program has excluded variables from the state.
    is_left_to_chance
        Whether the step may use entropy, or receive messages in the order of their arrival.
    pid
        The id of the process of the second run.
    keeps_constants
        Whether a restore leaves the values that steps do not change as this process has made them.
    """

    reads_clocks: bool = False
    makes_empty_arrays: bool = False
    rounding_cause: str = ""
    longest_s: float = 0.0
    excused: Collection[str] = ()
    temporaries: Collection[str] = ()
    has_scratch: bool = False
    is_left_to_chance: bool = False
    pid: int | None = None
    keeps_constants: bool = False

    @classmethod
    def of_code(cls, names: Collection[str], temporaries: Collection[str], *, has_scratch: bool) -> Circumstances:
        """Infer the circumstances from the names of the attributes and functions that the program uses."""
        return cls(
            reads_clocks=any(map(is_name_of_time, names)),
            makes_empty_arrays=any(name in names for name in ("empty", "empty_like", "new_empty")),
            rounding_cause=THREADS if any(name in names for name in _NAMES_OF_THREADS) else "",
            temporaries=temporaries,
            has_scratch=has_scratch,
            is_left_to_chance=any(map(_NAMES_OF_CHANCE.fullmatch, names)),
        )


def compare(before: Excerpts, first: Excerpts, second: Excerpts, given: Circumstances) -> StepComparison:
    """Compare two runs of a step, given the state before it and the state after each run."""
    found = {
        path: _classify(path, before.get(path), first[path], second[path], given) for path in changed(first, second)
    }
    found |= dict.fromkeys(_following_from_rounding(found, first, second), Agreement.DOUBTFUL)
    for path in differing(first, second, lambda one, other: one.digest == other.digest, only_common=True):
        found.setdefault(path, _classify_unseen(path, first[path], given))
    # A value that only the first run has changed was restored as a copy, and has lost its link to a compiled object.
    frozen = (path for path, one in first.items() if one.has_changed and not second.get(path, one).has_changed)
    found |= {path: Agreement.DIFFERENT for path in frozen if not matches(path, given.excused)}
    excusable = [path for path in found if given.is_left_to_chance or first[path].is_internal]
    found |= {path: min(found[path], Agreement.DOUBTFUL) for path in excusable}
    worst = max(found.values(), default=Agreement.SAME)
    if worst is Agreement.SAME and not _has_computed(before, first, second, given):
        return StepComparison(Agreement.UNKNOWN)
    return StepComparison(worst, tuple(path for path in found if found[path] is worst))


def rests_on_samples(outcome: StepComparison, excerpts: Excerpts) -> bool:
    """Return whether an outcome rests on samples, so that some elements were not compared.

    Rounding changes a digest just as lost state does. So for a rounded value, only its excerpt could be judged.
    """
    is_rounded_in_part = outcome.agreement is Agreement.ROUNDED and any(excerpts[path].digest for path in outcome.paths)
    return is_rounded_in_part or any(excerpt.digest == SAMPLED for excerpt in excerpts.values())


def rounding_error(first: Excerpt, second: Excerpt) -> float | None:
    """Return the relative difference of two values if it is within the precision of their type, or else None."""
    if not _are_comparable_floats(first, second):
        return None
    difference, size = _distance(first, second), _size(first.values)
    if difference > _ROUNDING_ULPS * _precision(first, second) * size:
        return None
    return difference / size if size else 0.0


def may_be_durations(
    before: Excerpt | None, first: Excerpt, second: Excerpt, first_s: float, second_s: float, ages: Collection[float]
) -> bool:
    """Return whether two values differ only where they may hold times, even if a library has measured these.

    Such a time is a part of its run, which has taken `first_s` or `second_s`, or is added to the value `before`. Or it
    counts from a timestamp of the state, and then fits one of the `ages` of these at the end of the second run.
    """
    if not (_fit(first, second) and first.precision) or not (apart := first.values != second.values).any():
        return False
    one, other = first.values[apart], second.values[apart]
    starts = [0.0] if before is None or not _fit(before, second) else [0.0, before.values[apart]]
    fits = [
        (start < one) & (one - start <= first_s) & (start < other) & (other - start <= second_s) for start in starts
    ]
    fits += [(age - second_s <= other) & (other <= age) for age in ages]
    return bool(np.any(fits, axis=0).all())


def _classify(path: str, before: Excerpt | None, first: Excerpt, second: Excerpt, given: Circumstances) -> Agreement:
    is_named_time = is_name_of_time(path.rpartition(".")[2] if first.is_array else path)
    if matches(path, given.excused) or (is_named_time and not first.is_array):
        return Agreement.DOUBTFUL
    if given.rounding_cause and _are_comparable_floats(first, second):
        difference, size = _distance(first, second), _size(first.values)
        change = _distance(before, first) if before is not None and _fit(before, first) else 0.0
        change = change or size
        if rounding_error(first, second) is not None and difference <= _PART_OF_CHANGE * change:
            return Agreement.ROUNDED
        # A device may compute in 16 bits whatever the type of the result is. A single number, such as a loss, hardly
        # changes in a step, so the difference is measured against its size.
        part = _PART_OF_CHANGE if given.rounding_cause == DEVICE else _AMPLIFIED
        amplified = part * (change if first.is_array else max(change, size))
        if difference <= max(amplified, _LAST_PLACES * _precision(first, second) * size):
            return Agreement.DOUBTFUL
    if first.is_array:
        is_partly_same = _fit(first, second) and bool((first.values == second.values).any())
        is_doubtful = (given.makes_empty_arrays and (before is None or is_partly_same)) or _has_stamp(second, given)
        is_doubtful = is_doubtful or _may_be_table_of_times(before, first, second, given, is_named=is_named_time)
    else:
        is_doubtful = _may_be_measured(first, second, given)
    return Agreement.DOUBTFUL if is_doubtful else Agreement.DIFFERENT


def _classify_unseen(path: str, excerpt: Excerpt, given: Circumstances) -> Agreement:
    """Classify a value that differs only outside its excerpt. The amount is unknown, so any cause may explain it."""
    has_cause = given.reads_clocks or given.makes_empty_arrays or (given.rounding_cause and excerpt.precision)
    may_be_text = not excerpt.numbers
    is_doubtful = has_cause or may_be_text or excerpt.is_of_library or matches(path, given.excused)
    return Agreement.DOUBTFUL if is_doubtful else Agreement.DIFFERENT


def _has_stamp(array: Excerpt, given: Circumstances) -> bool:
    """Return whether an array holds the id of its process, or the current time in seconds since 1970."""
    is_now = given.reads_clocks and bool((abs(array.values - time.time()) <= given.longest_s + 1).any())
    return is_now or given.pid in array.values


def _may_be_measured(first: Excerpt, second: Excerpt, given: Circumstances) -> bool:
    """Return whether a value other than an array may come from a clock, or from something else outside the state."""
    if not (first.numbers or second.numbers) or first.is_of_library:  # a string, or a library's own bookkeeping
        return True
    if second.numbers and given.pid in second.values:
        return True
    if not given.reads_clocks:
        return False
    if first.precision or second.precision:
        return True
    # Differing integers mean lost state, except for readings of `time.time_ns` and flags such as ``is_time_to_log``.
    last = {str(run): int(excerpt.values[-1]) for run, excerpt in enumerate((first, second)) if excerpt.numbers}
    return len(times_among(last)) == len(last) or (first.form == () and set(last.values()) == {0, 1})


def _may_be_table_of_times(
    before: Excerpt | None, first: Excerpt, second: Excerpt, given: Circumstances, *, is_named: bool
) -> bool:
    """Return whether two arrays differ as they would after ``took[step] = time.time() - began``."""
    if not _fit(first, second):
        return is_named and first.is_of_library
    apart = first.values != second.values
    entries = np.concatenate([first.values[apart], second.values[apart]])
    if is_named:
        return first.is_of_library or bool((entries >= 0).all())
    if not (given.reads_clocks and first.precision) or before is None or not _fit(before, first):
        return False
    were_unset = not np.nan_to_num(before.values[apart]).any()
    return bool(were_unset and apart.sum() <= _MOST_TIMES and ((entries > 0) & (entries <= given.longest_s)).all())


def _following_from_rounding(found: dict[str, Agreement], first: Excerpts, second: Excerpts) -> list[str]:
    """Return the paths of floats that differ widely, but possibly only because other arrays were rounded.

    Examples are a residual, and Adam's update of a bias whose exact gradient is zero.
    """
    rounded = [first[path] for path in found if found[path] is Agreement.ROUNDED and first[path].is_array]
    if not rounded:
        return []
    different = [path for path in found if found[path] is Agreement.DIFFERENT]
    is_outvoted = len(rounded) > _MAJORITY * len(different)
    scale = max(_size(array.values) for array in rounded)

    def may_follow(one: Excerpt) -> bool:
        return is_outvoted or not one.is_array or _size(one.values) <= _NOISE_ULPS * one.precision * scale

    return [path for path in different if _are_comparable_floats(first[path], second[path]) and may_follow(first[path])]


def _has_computed(before: Excerpts, first: Excerpts, second: Excerpts, given: Circumstances) -> bool:
    """Return whether the step has changed a value that both runs have, and that lost state could have altered."""
    # If the real state cannot be read, a single number that changes is most likely just the time: ``t += dt``.
    needs_sequence = given.has_scratch or any(one.form in (UNREAD.form, UNREADABLE.form) for one in second.values())
    for path in first.keys() & second.keys():
        old, new = before.get(path), second[path]
        if not new.numbers or (old is not None and old.numbers == new.numbers):
            continue
        if new.is_array or new.form != ():
            return True
        has_counted = old is not None and _fit(old, new) and abs(new.values[0] - old.values[0]) == 1
        is_counter = not new.precision and (has_counted or path in given.temporaries)
        if not (is_counter or needs_sequence):
            return True
    return False


def _fit(one: Excerpt, other: Excerpt) -> bool:
    return one.form == other.form and len(one.numbers) == len(other.numbers) > 0


def _are_comparable_floats(one: Excerpt, other: Excerpt) -> bool:
    if not (_fit(one, other) and one.precision):
        return False
    is_finite = np.isfinite(one.values) & np.isfinite(other.values)
    return np.array_equal(one.values[~is_finite], other.values[~is_finite], equal_nan=True)


def _precision(one: Excerpt, other: Excerpt) -> float:
    """Return the precision of two values. A Python float may hold a 32-bit value, as from ``loss.item()``."""
    values = np.concatenate([one.values, other.values])
    with np.errstate(all="ignore"):
        is_single = not one.is_array and (values.astype(np.float32) == values).all()
    return max(one.precision, _SINGLE) if is_single else one.precision


def _distance(one: Excerpt, other: Excerpt) -> float:
    with np.errstate(all="ignore"):
        return _size(other.values - one.values)


def _size(values: NDArray[np.float64]) -> float:
    """Return the root mean square of the finite values."""
    return math.hypot(*values[np.isfinite(values)]) / math.sqrt(max(values.size, 1))
