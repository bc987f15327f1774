"""Test on copies whether the objects of libraries can be restored, to warn before a failure makes it matter.

A resume fails if an object's pickle does not load, or if the loaded copy has other checksums than the original. Both
depend on the object's class, and on what the steps have put into the object. So one object of each class gets a
*trial*, in which it is pickled, loaded and compared. Trials run before the first step, after some steps, and from then
on as often as the time budget (`taskgraph.state.probes.budget`) allows.

An object is *old* if it existed when the loop began, so that a resume restores it in place. It is *new* if a step has
created it, so that a resume replaces it by a copy. A *case* is a pair of a class and whether the object is old.
"""

from __future__ import annotations

import gc
import mmap
import time
import types
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph._native.state.objects import PerType
from taskgraph.core.protocol.paths import differing, listed
from taskgraph.core.system.origin import is_of_program, is_standard, own_work
from taskgraph.garbage import without_collections
from taskgraph.state.finding.digest import Prints, fingerprint
from taskgraph.state.finding.entries import Entry
from taskgraph.state.finding.walk import Among
from taskgraph.state.objects import random_state
from taskgraph.state.objects.constants import is_sentinel
from taskgraph.state.objects.draws import plain_pickle, takes_part_in_saving
from taskgraph.state.objects.internals import has_own_pickle
from taskgraph.state.objects.kinds import REDUCED, reduced
from taskgraph.state.probes.budget import BUDGET, SHARE
from taskgraph.state.probes.readings import readings_of
from taskgraph.state.probes.trial_copies import SMALL, TrialPickle, Untried, is_plain, made_anew, trial
from taskgraph.state.registry.adapter import full_name
from taskgraph.state.registry.attributes import builtin_type, named, significant_attributes
from taskgraph.state.registry.gaps import Gap
from taskgraph.state.registry.remedies import how_to_save
from taskgraph.state.registry.words import words
from taskgraph.state.saving.pickling import takes_part_in_loading

MOST_BYTES = 64 << 20
"""`views_among` skips objects whose pickles are larger than this."""

_MOST_TRIALS = 8


class _History:
    """The trials that this process has made, in all its loops.

    Attributes
    ----------
    at_start, after_steps
        The classes that were tried before the first step of a loop, and the cases that were tried after steps.
    seen
        The cases that a state contained when a round of trials after steps was completed.
    refused
        The classes that have failed a trial.
    due_at
        The `time.monotonic` from which the budget allows trying all cases again.
    """

    def __init__(self) -> None:
        self.at_start: set[type] = set()
        self.after_steps: set[tuple[type, bool]] = set()
        self.seen: set[tuple[type, bool]] = set()
        self.refused: set[type] = set()
        self.due_at = 0.0


_history = _History()


class DryRun:
    """The trials for the state of one loop.

    Parameters
    ----------
    paths
        The paths of the objects that are restored in place, by id.
    """

    def __init__(self, paths: Mapping[int, str]) -> None:
        self._paths = paths
        self._at_start: dict[type, tuple[int, Prints, TrialPickle | None]] = {}

    def before_steps(self, entries: Iterable[Entry]) -> Iterator[Gap]:
        """Yield a gap for each class whose own pickle cannot be loaded."""
        for entry in entries:
            value, cls = entry.slot.value, type(entry.slot.value)
            if not (entry.is_opaque and has_own_pickle(cls)) or is_sentinel(value):
                continue
            if entry.kind is REDUCED and cls not in self._at_start and BUDGET.has_time():
                with BUDGET.spending():
                    self._at_start[cls] = id(value), _prints_of(value), _small_pickle(value)
            if cls not in _history.at_start:
                _history.at_start.add(cls)
                yield from self._try(entry, has_steps=False)

    def after_steps(self, pickled: Iterable[type], entries: Callable[[], Iterable[Entry]]) -> Iterator[Gap]:
        """Yield a gap for each class that would make a resume fail now.

        `pickled` are the classes that snapshots have pickled. `entries` returns the entries of the state, and is called
        only if a trial is due.
        """
        cases = {(cls, True) for cls in self._at_start} | {(cls, False) for cls in pickled if _is_of_library(cls)}
        is_due = time.monotonic() >= _history.due_at
        if not (cases and (is_due or cases - _history.seen) and BUDGET.has_time()):
            return
        began = time.thread_time()
        with BUDGET.spending():
            chosen = self._one_of_each_class(entries())
        # Untried cases come first, so that a small budget is not spent on the same cases each time.
        for case in sorted(chosen, key=lambda case: case in _history.after_steps):
            if not BUDGET.has_time():
                return
            if is_due or case not in _history.after_steps:
                _history.after_steps.add(case)
                yield from self._try(chosen[case], has_steps=True)
        _history.seen |= cases
        if is_due:
            _history.due_at = time.monotonic() + (time.thread_time() - began) / SHARE

    def _one_of_each_class(self, entries: Iterable[Entry]) -> dict[tuple[type, bool], Entry]:
        """Choose one entry for each case in which a resume would run a library's code.

        The first entry wins, which is the one closest to a variable of the loop.
        """
        chosen: dict[tuple[type, bool], Entry] = {}
        for entry in entries:
            value, is_old = entry.slot.value, id(entry.slot.value) in self._paths
            if _is_of_library(type(value)) and (entry.kind is REDUCED or not is_old) and not is_sentinel(value):
                chosen.setdefault((type(value), is_old), entry)
        return chosen

    def _try(self, entry: Entry, *, has_steps: bool) -> Iterator[Gap]:
        """Try one object, and yield a gap if it fails. `has_steps` says whether steps have run yet."""
        value, cls, why = entry.slot.value, type(entry.slot.value), None
        effects: list[str] = []
        if cls in _history.refused:
            return
        is_in_place = entry.kind is REDUCED and (id(value) in self._paths or not has_steps)
        with BUDGET.spending(), without_collections():
            try:
                if effects := _changed_by_pickling(entry.slot.path, value):
                    why = f"whose pickling changes {listed(effects)}, so snapshots may change the result"
                elif not (self._is_restored(value, has_steps) if is_in_place else self._is_copied(value, has_steps)):
                    why = "whose pickle gives an inexact copy, so a resume would fail"
            except _LoadError as error:
                why = f"that its pickle does not restore: {error}".rstrip(".")
            except (Untried, Exception):  # other errors come from the trial itself, and prove nothing
                pass
            gc.collect(0)  # frees copies with reference cycles before the next trial
        if why is not None:
            _history.refused.add(cls)
            remedy = how_to_save(cls, is_made_in_loop=has_steps and not is_in_place)
            yield Gap(entry.slot.path, f"an object of class {full_name(cls)} {why}", remedy, stops_resume=not effects)

    def _is_copied(self, value: object, compares: bool) -> bool:
        """Try an object that a resume replaces by a copy. Return whether the copy has the same checksums.

        If `compares` is False, only test that the pickle loads.
        """
        pickled = TrialPickle(value, self._paths)
        others = TrialPickle(pickled.referred, None)
        with trial(pickled, others):
            stand_ins = others.load()
            with _as_in_a_resume():
                copy = pickled.load(stand_ins)
            return not (compares and differing(_prints_of(value, pickled.referred), _prints_of(copy, stand_ins)))

    def _is_restored(self, value: Any, compares: bool) -> bool:
        """Try an object that a resume restores in place. Return whether ``__setstate__`` reproduces its checksums.

        The current state is restored into a substitute for the object that the setup code would create, if possible a
        copy from before the first step. If `compares` is False, only test that the call succeeds.
        """
        make, arguments, content, *_ = reduced(value)
        pickled, now = TrialPickle(content, self._paths), _prints_of(value)
        others = TrialPickle(pickled.referred, None)
        number, first, start = self._at_start.get(type(value), (0, now, None))
        if number != id(value):
            first, start = now, None
        target = start or _stand_in_pickle(value) or TrialPickle(arguments, None)
        with trial(pickled, others, target):
            stand_ins, restored = others.load(), target.load()
            with _as_in_a_resume():
                content = pickled.load(stand_ins)
            if type(restored) is tuple:
                restored = _blank(value, make, restored)
            # A resume calls `__setstate__` only if the state has changed. Before the first step, assume that it will.
            if compares and start is None and now == first:
                return True
            with _as_in_a_resume():
                if compares and start is not None:
                    REDUCED.fill(restored, content)
                else:
                    restored.__setstate__(content)
            return not (compares and differing(now, _prints_of(restored)))


def _changed_by_pickling(path: str, value: object) -> list[str]:
    """Return the attributes and global random generators that change whenever `value` is pickled."""
    if not takes_part_in_saving(type(value)):
        return []

    def read() -> dict[str, object]:
        readings = readings_of(named(significant_attributes(value)), ())
        return {path + label: one for label, one in readings.items()} | random_state.positions()

    before, again = read(), read()
    reduced(value)
    return [name for name in differing(before, read()) if before.get(name) == again.get(name)]


class _LoadError(Exception):
    """A library has raised an exception during a trial that would also end a real resume."""


@contextmanager
def _as_in_a_resume() -> Iterator[None]:
    """Mark code that a real resume also runs. Its exceptions, except for `MemoryError`, become `_LoadError`."""
    try:
        yield
    except MemoryError:
        raise
    except Exception as error:
        raise _LoadError(f"{type(error).__name__}: {error}") from None


@PerType
def _is_of_library(cls: type) -> bool:
    """Return whether a library's own code determines how instances of `cls` are pickled and loaded.

    The program's classes are excluded, because `LoopState` already test-loads the first snapshot that contains them.
    """
    says_how = takes_part_in_loading(cls) or isinstance(cls.__getstate__, types.FunctionType)
    is_compiled = not is_standard(builtin_type(cls))
    is_foreign = not (is_of_program(cls.__module__) or str(cls.__module__).startswith("taskgraph."))
    return (says_how or is_compiled) and is_foreign and has_own_pickle(cls) and not issubclass(cls, type)


def _prints_of(value: object, others: Mapping[str, object] | None = None) -> Prints:
    """Return the checksums of `value` that a resume compares, leaving out the objects in `others`."""
    try:
        return fingerprint({"": value}, (), {}, known=Among({id(one) for one in (others or {}).values()}))
    except Exception as error:  # the same error would end a resume (for a copy) or a snapshot (for an original)
        return {f"{type(error).__name__}": 0}


def _stand_in_pickle(value: object) -> TrialPickle | None:
    """Return a pickle that copies `value` attribute by attribute, bypassing its own pickling, or None if impossible."""
    with suppress(Untried):
        return TrialPickle(value, None) if is_plain(type(value)) else None
    return None


def _small_pickle(value: object) -> TrialPickle | None:
    """Return a `_stand_in_pickle` that can be kept for later, or None if it would keep much memory alive."""
    pickled = _stand_in_pickle(value)
    return pickled.frozen() if pickled is not None and pickled.nbytes <= SMALL else None


def _blank(value: object, make: Callable[..., object], arguments: tuple[object, ...]) -> Any:
    """Return a new object of the same class as `value`, ready for a call of ``__setstate__``."""
    blank = made_anew(make, arguments)
    if blank is value:
        raise Untried
    return blank if type(blank) is type(value) else builtin_type(type(value)).__new__(type(value))


def views_among(entries: Collection[Entry]) -> Iterator[Gap]:
    """Yield a gap for each array that is a view into the memory of an object which a restore replaces by a copy.

    After the restore, the array and the copy would no longer share memory. To detect such a view, this function flips a
    bit of the array, and checks whether the object's pickle changes.
    """
    views = [one.slot for one in entries if _has_foreign_memory(one.slot.value)][:_MOST_TRIALS]
    owners = [one.slot for one in entries if one.is_opaque and one.kind is None][:_MOST_TRIALS] if views else []
    for owner in owners:
        with own_work(), suppress(Exception):  # pickle raises errors of any type
            plain = plain_pickle(owner.value)
            if len(plain) <= MOST_BYTES and plain == plain_pickle(owner.value):
                for view in [one for one in views if _pickle_with_flipped_bit(owner.value, one.value) != plain]:
                    why = f"a view of the memory of {owner.path}, which a resume replaces by a copy"
                    how = how_to_save(type(owner.value))
                    remedy = f"Take the view within each {words().step}, or restore it in place. {how}"
                    yield Gap(view.path, why, remedy)


def _has_foreign_memory(value: Any) -> bool:
    """Return whether a value is a writable array whose memory belongs neither to NumPy nor to a mapped file."""
    if type(value) is not np.ndarray or not (value.size and value.flags.writeable) or value.dtype.hasobject:
        return False
    while isinstance(value, np.ndarray):
        value = value.base
    return value is not None and not isinstance(value, mmap.mmap)


def _pickle_with_flipped_bit(value: object, array: NDArray[Any]) -> bytes:
    """Return the pickle of `value`, taken while one bit of `array` is temporarily flipped."""
    first = np.atleast_1d(array)[(slice(1),) * max(array.ndim, 1)].reshape(1).view(np.uint8)
    first[0] ^= 1
    try:
        return plain_pickle(value)
    finally:
        first[0] ^= 1
