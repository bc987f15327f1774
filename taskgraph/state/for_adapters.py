"""What `taskgraph.adapters` offers beside `taskgraph.register`."""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

from numpy.typing import NDArray

from taskgraph.errors import UsageError
from taskgraph.state import patches, random_state
from taskgraph.state.adapter import (
    Adapter,
    Cause,
    Cursor,
    Generators,
    Holding,
    OpenFile,
    SharedMemory,
    Tracker,
    adapter_of,
    add_rule,
    libraries,
)
from taskgraph.state.gaps import Gap, note_gap
from taskgraph.state.kind import Kind, Reduced
from taskgraph.state.kinds import AS_IT_IS, CALLER, OPAQUE, SCRATCH
from taskgraph.state.origin import WITH_OWN_FILES, imported
from taskgraph.state.register import register


class Numbers(NamedTuple):
    """How to read an object that holds many numbers, as a tensor or a table does.

    Attributes
    ----------
    checksum, nbytes
        Return a checksum of its data, and the number of its bytes.
    arrays
        Returns copies of its numbers. Only for a class whose memory an array of NumPy may share.
    """

    checksum: Callable[[Any], int]
    nbytes: Callable[[Any], int]
    arrays: Callable[[Any], list[NDArray[Any]]] | None = None


def declare(
    classes: str | Callable[[type], bool],
    *,
    handle: bool = False,
    constant: bool = False,
    caller: bool = False,
    kind: Kind | None = None,
    outside: Kind | None = None,
    whole: bool = False,
    by_attributes: bool = False,
    restored: bool = True,
    reduce: Callable[[Any], Reduced | None] | None = None,
    reduce_state: Callable[[Any], Reduced | None] | None = None,
    refuse: Callable[[Any], str | None] | None = None,
    lacks_position: Callable[[Any], str | None] | None = None,
    state_dict: Callable[[Any], Mapping[str, object]] | None = None,
    numbers: Numbers | None = None,
    growth: Callable[[Any], int] | None = None,
    shared: Callable[[Any, Iterable[object]], Iterable[object]] | None = None,
    steps_only: bool = False,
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
    caller
        The objects only call functions of the program, as a compiled wrapper does.
    kind
        Says which other objects one refers to, and how it is saved and restored in place.
    outside
        The same for one that only a module leads to, and that would be pickled anywhere else.
    whole
        The objects are pickled with all that they refer to, and not compared: no two pickles of them are the same.
    by_attributes
        The attributes of an object restore it, although its class has ``__setstate__``.
    restored
        False: what an object leads to is restored, but not the object itself.
    reduce, reduce_state
        ``reduce(obj)`` takes the place of a ``__reduce__`` that loses something. None: the object's own one serves.
        It raises `CannotCopy`, with what to write instead, if no copy would be right. `reduce_state` counts only in
        a snapshot, and not in a message or a result.
    refuse
        ``refuse(obj)`` returns what the object is and what to write instead, or None if it can be kept.
    lacks_position
        ``lacks_position(obj)`` returns why a loop cannot resume from the ``state_dict`` of this iterable, or None.
    state_dict
        ``state_dict(obj)`` returns what readers of a checkpoint get in place of its attributes.
    numbers
        How to read the data of a tensor or a table.
    growth
        ``growth(obj)`` returns how many bytes it gains in the next step, as a new optimizer does.
    shared
        ``shared(obj, objects)`` returns the arrays and tensors that all ranks have the same values in because of this
        object, such as the parameters of a replicated model, and the objects whose `growth` is of that kind. `objects`
        are all that the loop has begun with. Under `taskgraph.steps` a host stores these once, and they are not sent
        to backups. Digests decide, so a difference only costs time.
    steps_only
        `taskgraph.run` does without this declaration.

    Raises
    ------
    UsageError
        The arguments do not fit together.
    """
    if not isinstance(classes, str) and (isinstance(classes, type) or not callable(classes)):
        raise UsageError(f"declare({classes!r:.60}): give the name of the class with its module: 'package.Class'")
    kinds = {
        "handle=True": handle and SCRATCH,
        "constant=True": constant and AS_IT_IS,
        "caller=True": caller and CALLER,
    }
    given = {name: one for name, one in (kinds | {"kind=": kind}).items() if isinstance(one, Kind)}
    if kind is not None and "kind=" not in given:
        raise UsageError(f"declare({classes!r:.60}): kind={kind!r:.60} is no object of a subclass of Kind: make one")
    for both in ([*given], ["reduce=", "reduce_state="] * bool(reduce and reduce_state)):
        if len(both) > 1:
            raise UsageError(f"declare({classes!r:.60}): give {both[0]} or {both[1]}, not both")

    def reduce_either(obj: object, is_state: bool) -> Reduced | None:
        return reduce(obj) if reduce else reduce_state(obj) if reduce_state and is_state else None

    adapter = Adapter(
        next(iter(given.values()), None),
        outside or (OPAQUE if numbers and not given else None),
        reduce=reduce_either if reduce or reduce_state else None,
        refuse=refuse,
        named_state=state_dict,
        digest=numbers.checksum if numbers else None,
        size=numbers.nbytes if numbers else None,
        arrays=numbers.arrays if numbers else None,
        growth=growth,
        shared=shared,
        lacks_position=lacks_position,
        is_whole=whole,
        by_attributes=by_attributes,
        is_constant=not restored,
        is_given=handle or bool(kind and kind.is_given),
    )
    is_ours = sys._getframe(1).f_globals.get("__name__", "").startswith("taskgraph.")  # also if a pickle imports it
    add_rule(classes, adapter, steps_only=handle or steps_only, is_ours=is_ours)


def declare_parts(name: str, parts: Callable[[Any], Iterable[object]]) -> None:
    """Name the objects that ``save=`` of a registered class includes, such as the layers of a model.

    The attributes that a program adds to a registered object are saved too. Those that hold such parts are not.

    Parameters
    ----------
    name
        The full name of the class, which stands for its subclasses too.
    parts
        ``parts(obj)`` returns them, in the same order in each process.
    """
    libraries.parts[name] = parts


def declare_package(
    name: str,
    *,
    has_own_files: bool = False,
    shows_progress: bool | None = None,
    restores_in_place: bool = False,
    compiles: bool = False,
) -> None:
    """Say what is special about a package, or about one of its modules.

    Parameters
    ----------
    name
        Its full name.
    has_own_files
        The files that it opens, such as a cache, are neither inputs nor outputs of the program.
    shows_progress
        Its generators only pass on their items, so they may stand between a loop and its steps. False says that
        this does not hold for one module of such a package.
    restores_in_place
        The ``__setstate__`` of its compiled classes also restores an object that is in use.
    compiles
        The closures of its functions hold compiled code and caches, and no state of the program.
    """
    if compiles:
        libraries.compilers.add(name)
    if has_own_files:
        WITH_OWN_FILES.add(name)
    if shows_progress is not None:
        libraries.bars[name] = shows_progress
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


def register_generators(name: str, generators: Generators) -> None:
    """Save the global generators of random numbers of a library. Checkpoints have `name`."""
    libraries.generators[name] = generators


def register_arrays(
    *,
    shared_memory: Callable[[Iterable[Any]], SharedMemory] | None = None,
    uses_devices: Callable[[], bool] | None = None,
    fault: Callable[[BaseException], Cause | None] | None = None,
) -> None:
    """Say what holds for all arrays of a library.

    Parameters
    ----------
    shared_memory
        Is called for each pickle, with the arrays that the code before the loop makes too.
    uses_devices
        Returns whether this process computes on devices, which ranks cannot share.
    fault
        Returns what has failed, given an exception. None: the program, for all that the library knows.
    """
    libraries.shared_memory += [shared_memory] if shared_memory else []
    libraries.uses_devices += [uses_devices] if uses_devices else []
    libraries.faults += [fault] if fault else []


def register_cursor(find: Callable[[Iterable[Any]], Cursor | None]) -> None:
    """Let loops resume in the iterables of a library. `find` gets that of a loop, and returns None for any other."""
    libraries.cursors.append(find)


def register_batching(find: Callable[[Any], Any]) -> None:
    """Let the epochs of a loader go on with another number of ranks.

    `find` gets the iterable of a loop, and the objects within it. It returns the `Batching` of a loader, and None for
    any other object.
    """
    libraries.batchings.append(find)


def lacks_position(iterable: object) -> str | None:
    """Return what was declared as the reason why a loop cannot resume from the ``state_dict`` of an iterable."""
    declared = adapter_of(type(iterable)).lacks_position
    return None if declared is None else declared(iterable)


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


def replace_function(name: str, make: Callable[[Any], Any]) -> None:
    """Replace a function or a method of an imported library, given its full name, by ``make(original)``."""
    if imported(name) is None:
        raise UsageError(f"replace_function({name!r}): there is none: import its module first, or correct the name")
    patches.add(patches.When.IMPORT, name, make)
    patches.apply(patches.When.IMPORT, {})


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
