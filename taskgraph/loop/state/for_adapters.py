"""What `taskgraph.adapters` offers beside `taskgraph.register`."""

from __future__ import annotations

import ctypes
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from taskgraph.errors import UsageError
from taskgraph.loop.state import random_state
from taskgraph.loop.state.adapter import Adapter, Holding, OpenFile, Tracker, add_rule, libraries
from taskgraph.loop.state.gaps import Gap, note_gap
from taskgraph.loop.state.kinds import AS_IT_IS, HANDLE
from taskgraph.loop.state.origin import WITH_OWN_FILES
from taskgraph.loop.state.register import register


def declare(
    classes: str | Callable[[type], bool],
    *,
    handle: bool = False,
    constant: bool = False,
    whole: bool = False,
    reduce: Callable[[Any], tuple[Any, ...] | None] | None = None,
    refuse: Callable[[Any], str | None] | None = None,
    lacks_position: Callable[[Any], str | None] | None = None,
) -> None:
    """Say what is special about objects that need no ``save=`` and ``restore=``.

    `taskgraph.register` comes first. Otherwise one declaration counts for a class, with all of its arguments.

    Parameters
    ----------
    classes
        The full name of a class, which stands for its subclasses too, or a function that accepts classes.
    handle
        The objects stand for something outside of the program, as a communicator does, and the code before the loop
        makes them again. Only for `taskgraph.steps`.
    constant
        The objects that the code before the loop has made stay as they are.
    whole
        The objects are pickled with all that they refer to, and not compared: no two pickles of them are the same.
    reduce
        ``reduce(obj)`` takes the place of a ``__reduce__`` that loses something. None: the object's own one serves.
        It raises `CannotCopy`, with what to write instead, if no copy would be right.
    refuse
        ``refuse(obj)`` returns what the object is and what to write instead, or None if it can be kept.
    lacks_position
        ``lacks_position(obj)`` returns why a loop cannot resume from the ``state_dict`` of this iterable, or None.

    Raises
    ------
    UsageError
        The arguments do not fit together.
    """
    if not isinstance(classes, str) and (isinstance(classes, type) or not callable(classes)):
        raise UsageError(f"declare({classes!r:.60}): give the name of the class with its module: 'package.Class'")
    if handle and constant:
        raise UsageError(f"declare({classes!r:.60}): give handle=True or constant=True, not both")
    adapter = (HANDLE if handle else Adapter(AS_IT_IS if constant else None))._replace(
        reduce=None if reduce is None else lambda obj, _: reduce(obj),
        refuse=refuse,
        lacks_position=lacks_position,
        is_whole=whole,
    )
    add_rule(classes, adapter, steps_only=handle)


def declare_package(
    name: str, *, has_own_files: bool = False, shows_progress: bool = False, restores_in_place: bool = False
) -> None:
    """Say what is special about a package, or about one of its modules.

    Parameters
    ----------
    name
        Its full name.
    has_own_files
        The files that it opens, such as a cache, are neither inputs nor outputs of the program.
    shows_progress
        Its generators only pass on their items, so they may stand between a loop and its steps.
    restores_in_place
        The ``__setstate__`` of its compiled classes also restores an object that is in use.
    """
    if has_own_files:
        WITH_OWN_FILES.add(name)
    if shows_progress:
        libraries.bars.append(re.escape(name))
    if restores_in_place:
        libraries.in_place.add(name)


def register_files(find: Callable[[], Iterable[OpenFile]]) -> None:
    """Let the files that a library holds open go back with the variables of `taskgraph.steps`.

    Parameters
    ----------
    find
        Returns those that are open for writing now, in the same order on all ranks.
    """
    libraries.open_files.append(find)


def register_tracker(name: str, tracker: Tracker) -> None:
    """Let a job with `taskgraph.steps` go on in the same run of a tracker of experiments. Checkpoints have `name`."""
    libraries.trackers[name] = tracker


def register_holding(name: str, holding: Holding) -> None:
    """Let the objects that a library holds for the program count as its variables. Checkpoints have `name`."""
    libraries.holdings[name] = holding


def register_thread_generators(
    *, memory: Callable[[], dict[str, ctypes.Array[Any]]], seed: Callable[[bytes], None]
) -> None:
    """Save the generators of random numbers that a compiled library has for each thread.

    Parameters
    ----------
    memory
        Returns the memory of those of the calling thread, by names that checkpoints contain.
    seed
        Seeds them from 64 bytes. `taskgraph.run` calls it in the thread of each task.
    """
    libraries.of_thread.append(memory)
    libraries.seed_thread.append(seed)


@contextmanager
def without_drawing() -> Iterator[None]:
    """Leave the global generators of random numbers as they were, whatever is drawn within this context."""
    before = random_state.take()
    try:
        yield
    finally:
        random_state.restore(before)


def not_protected(subject: str, why: str, remedy: str) -> None:
    """Let a job with `taskgraph.steps` say ``NOT PROTECTED: {subject} is {why}. {remedy}``, once for a subject."""
    note_gap(Gap(subject, why, remedy))


def require(tested: str, obj: object, *names: str) -> None:
    """Raise `UsageError` unless an object has the attributes that its adapter needs. `tested` has them."""
    for name in names:
        if not hasattr(obj, name):
            cls = obj if isinstance(obj, type) else type(obj)
            raise UsageError(
                f"the adapter of taskgraph needs {cls.__name__}.{name}, which this version lacks: it was tested "
                f"with {tested}"
            )


def wrap(obj: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a method of one object. `wrapper` gets the method, and then its arguments."""
    setattr(obj, name, _Wrapped(wrapper, getattr(obj, name)))


@contextmanager
def wrapped(obj: object, **wrappers: Callable[..., Any]) -> Iterator[None]:
    """Replace methods in this way for a while."""
    own = {name: vars(obj)[name] for name in wrappers if name in vars(obj)}
    for name, wrapper in wrappers.items():
        wrap(obj, name, wrapper)
    try:
        yield
    finally:
        for name in wrappers:
            vars(obj).pop(name, None)
        vars(obj).update(own)


class _Wrapped:
    """A copy of its object, as by `pickle` or `copy.deepcopy`, gets the plain method."""

    def __init__(self, wrapper: Callable[..., Any], method: Callable[..., Any]) -> None:
        self._wrapper, self.__wrapped__ = wrapper, method

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return self._wrapper(self.__wrapped__, *arguments, **keywords)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self.__wrapped__,)


register(_Wrapped, scratch=True)
