"""Judge whether a step that has run again after a failure has given the same values as the first time.

Lost state changes what a step does by a large part: without its momentum an optimizer makes a tenth of its step. Sums
in another order change it by a tiny part. So a difference is measured against what the step itself has changed.

Rule 1: what may be a measured time or unused memory proves nothing. It is named, unless it is a library's timer.
Rule 2: where some arrays differ by rounding, so may counts, and values that consist of rounding errors.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from enum import IntEnum
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from taskgraph.resume.clocks import is_name_of_time
from taskgraph.state.excerpts import Excerpt, Excerpts, changed

ROUNDING, COARSE_ROUNDING = 0.01, 0.05
"""Rounding explains this part of the change: in double precision, and in less, where steps may use 16 bits."""
_ROUNDING_OF_NUMBER = 1e-4
"""Two measured times may be nearly the same too."""
_LAST_PLACES = 8
_NOISE = 1000
"""A value that is so many times the precision of the largest one, or less, may consist of rounding errors."""
_FEW = 8
"""An array in which at most so many positive numbers differ may be a table of times."""
_MAJORITY = 4


class Agreement(IntEnum):
    """How two runs of a step compare. Of several ranks the highest counts."""

    UNKNOWN = 0
    SAME = 1
    ROUNDED = 2
    UNSURE = 3
    DIFFERENT = 4


class StepComparison(NamedTuple):
    """The outcome for one rank.

    Attributes
    ----------
    paths
        The values that differ, or that prove nothing.
    rounding
        The largest difference that counts as rounding, as a part of what the step has changed.
    """

    agreement: Agreement
    paths: tuple[str, ...] = ()
    rounding: float = 0.0


class Habits(NamedTuple):
    """What the code of a program may do that gives other values in each run, and does no harm."""

    reads_clocks: bool
    makes_empty_arrays: bool

    @classmethod
    def of(cls, names: Collection[str]) -> Habits:
        """Tell them from the names of the attributes and functions that the code uses."""
        return cls(any(map(is_name_of_time, names)), any(one in names for one in ("empty", "empty_like", "new_empty")))


def compare(before: Excerpts, first: Excerpts, second: Excerpts, habits: Habits) -> StepComparison:
    """Compare two runs of a step, given the state before it, and after each of them."""
    if not first.keys() & second.keys():
        return StepComparison(Agreement.UNKNOWN)
    rounded: dict[str, float] = {}
    unsure, different = [], []
    for path in changed(first, second):
        one, other = first[path], second[path]
        is_named = is_name_of_time(path.rpartition(".")[2] if one.is_array else path)
        if is_named and one.is_of_library:
            continue
        if not is_named and (part := _rounding(before.get(path), one, other)) is not None:
            rounded[path] = part
        elif is_named or _may_be_harmless(one, other, habits, is_new=path not in before):
            unsure.append(path)
        else:
            different.append(path)
    if arrays := [first[path] for path in rounded if first[path].is_array]:
        is_outvoted = len(arrays) > _MAJORITY * len(different)
        scale = max(_size(one.values) for one in arrays)
        proofs = [path for path in different if not is_outvoted and not _may_follow_from_rounding(first[path], scale)]
        return _outcome(proofs, unsure, max(rounded.values()))
    return _outcome(different, unsure, max(rounded.values(), default=None))


def _outcome(different: list[str], unsure: list[str], rounding: float | None) -> StepComparison:
    if different:
        return StepComparison(Agreement.DIFFERENT, tuple(different))
    if unsure:
        return StepComparison(Agreement.UNSURE, tuple(unsure), rounding or 0.0)
    return StepComparison(Agreement.SAME) if rounding is None else StepComparison(Agreement.ROUNDED, (), rounding)


def _size(values: NDArray[np.float64]) -> float:
    """Return the root of the mean square of the finite ones of some numbers."""
    return math.hypot(*values[np.isfinite(values)]) / math.sqrt(max(values.size, 1))


def _fit(one: Excerpt, other: Excerpt) -> bool:
    return one.form == other.form and len(one.numbers) == len(other.numbers) > 0


def _rounding(before: Excerpt | None, one: Excerpt, other: Excerpt) -> float | None:
    """Return the difference of two values as a part of the change. None: rounding does not explain it."""
    if not (_fit(one, other) and one.precision) or (np.isfinite(one.values) != np.isfinite(other.values)).any():
        return None
    with np.errstate(all="ignore"):
        difference, size = _size(other.values - one.values), _size(one.values)
        change = _size(one.values - before.values) if before is not None and _fit(before, one) else size
    limit = ROUNDING if one.precision <= np.finfo(float).eps else COARSE_ROUNDING
    if difference <= (limit if one.is_array else _ROUNDING_OF_NUMBER) * change:
        return difference / change if change else 0.0
    return difference / size if difference <= _LAST_PLACES * one.precision * size else None


def _may_be_harmless(one: Excerpt, other: Excerpt, habits: Habits, *, is_new: bool) -> bool:
    is_text = not (one.is_array or one.numbers or other.numbers)
    may_be_unused = one.is_array and is_new and habits.makes_empty_arrays
    return is_text or may_be_unused or ((habits.reads_clocks or one.is_of_library) and _may_be_times(one, other))


def _may_be_times(one: Excerpt, other: Excerpt) -> bool:
    if not one.is_array:
        return True
    if not _fit(one, other):
        return False
    apart = one.values != other.values
    return bool(apart.sum() <= _FEW and (one.values[apart] >= 0).all() and (other.values[apart] >= 0).all())


def _may_follow_from_rounding(one: Excerpt, scale: float) -> bool:
    return not (one.is_array and one.precision) or _size(one.values) <= _NOISE * one.precision * scale
