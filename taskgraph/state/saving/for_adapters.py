"""The functions that `taskgraph.adapters` offers to authors of adapters, in addition to `taskgraph.register`.

Most of them record a declaration in the registry, `taskgraph.state.registry.adapter`. The others help an adapter to
wrap the functions of its library, or to report a problem.
"""

from __future__ import annotations

import ctypes
import os
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial, wraps
from typing import Any

from numpy.typing import NDArray

from taskgraph.core.system.after_import import after_import
from taskgraph.core.system.causes import Cause, fault_judges
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.origin import WITH_OWN_FILES, imported
from taskgraph.core.tasks.device_memory import portable_reducers
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.state.comparing.contents import COMPARED_BY
from taskgraph.state.objects import random_state
from taskgraph.state.objects.kinds import AS_IT_IS, CALLER, OPAQUE, SCRATCH
from taskgraph.state.outputs.file_events import note_open
from taskgraph.state.outputs.program import PROGRAM
from taskgraph.state.registry import patches
from taskgraph.state.registry.adapter import (
    Adapter,
    Cursor,
    Generators,
    Holding,
    NormalForm,
    OpenFile,
    SharedMemory,
    ThreadGenerators,
    Tracker,
    adapter_of,
    add_rule,
    libraries,
)
from taskgraph.state.registry.gaps import Gap, note_gap
from taskgraph.state.registry.kind import Kind, Reduced
from taskgraph.state.saving.register import register

log = shared_logger(__name__)


class Numbers(NamedTuple):
    """How to read the data of an array-like object, such as a tensor or a table.

    Attributes
    ----------
    checksum, nbytes
        Return a checksum of the object's data, and its size in bytes.
    arrays
        Returns copies of the data as NumPy arrays. Only for a class that may share its memory with a NumPy array.
    parts
        Returns the arrays and labels that the object consists of, without copying them, so that they can be sampled.
    """

    checksum: Callable[[Any], int]
    nbytes: Callable[[Any], int]
    arrays: Callable[[Any], list[NDArray[Any]]] | None = None
    parts: Callable[[Any], list[object]] | None = None


def declare(
    classes: str | Callable[[type], bool],
    *,
    handle: bool = False,
    constant: bool = False,
    caller: bool = False,
    kind: Kind | None = None,
    outside: Kind | None = None,
    in_graphs: Kind | None = None,
    made_by: str | None = None,
    renew: Callable[[Any], Reduced] | None = None,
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
    """Declare special handling for objects that do not need ``save=`` and ``restore=``.

    `taskgraph.register` takes precedence. Otherwise exactly one declaration applies to a class; declarations are not
    merged.

    Parameters
    ----------
    classes
        The full name of a class (subclasses are included), or a predicate on classes.
    handle
        The objects are handles to something outside the program, like a communicator, and the code before the loop
        recreates them. Only for `taskgraph.steps`.
    constant
        Objects created by the code before the loop are left unchanged.
    caller
        The objects only call functions of the program, as a compiled wrapper does.
    kind
        A `Kind` that lists the objects an instance references, and saves and restores the instance in place.
    outside
        Like `kind`, for instances that are reachable only from a module. Other instances are pickled.
    in_graphs
        Like `kind`, for the instances that the tasks of a graph hold.
    made_by
        The full name of the function that returns these objects. A graph saves each as the call that made it, and as
        its content if it has `in_graphs`.
    renew
        Returns a ``__reduce__`` result for a new handle in place of one that an epoch of a graph has made.
    whole
        The objects are pickled with everything they reference. They are not compared, because their pickles are never
        identical.
    by_attributes
        Restore an object from its attributes, even though its class defines ``__setstate__``.
    restored
        If False, restore what the object references, but not the object itself.
    reduce, reduce_state
        ``reduce(obj)`` replaces a ``__reduce__`` that loses state; None means that the object's own is used. If no copy
        would be correct, it raises `CannotCopy` with a remedy. `reduce_state` applies only to snapshots, not to
        messages or results.
    refuse
        ``refuse(obj)`` returns a description of the object and a remedy, or None if it can be saved.
    lacks_position
        ``lacks_position(obj)`` returns why a loop cannot resume from the ``state_dict`` of this iterable, or None.
    state_dict
        ``state_dict(obj)`` returns what readers of a checkpoint get in place of its attributes.
    numbers
        How to read the data of a tensor or a table.
    growth
        ``growth(obj)`` returns how many bytes the object will grow in the next step, like a new optimizer.
    shared
        ``shared(obj, objects)`` returns the arrays and tensors that this object keeps identical on all ranks, such as a
        replicated model's parameters, and the objects whose `growth` is also identical. `objects` are all objects at
        the start of the loop. Under `taskgraph.steps`, each host stores them once and they are not sent to backups.
        They are compared by digest, so a difference only costs time.
    steps_only
        If True, `taskgraph.run` ignores this declaration.

    Raises
    ------
    UsageError
        The arguments are inconsistent.
    """
    if not isinstance(classes, str) and (isinstance(classes, type) or not callable(classes)):
        raise UsageError(f"declare({classes!r:.60}): pass the class name with its module, as in 'package.Class'")
    kinds = {
        "handle=True": handle and SCRATCH,
        "constant=True": constant and AS_IT_IS,
        "caller=True": caller and CALLER,
    }
    given = {name: one for name, one in (kinds | {"kind=": kind}).items() if isinstance(one, Kind)}
    if kind is not None and "kind=" not in given:
        raise UsageError(f"declare({classes!r:.60}): kind={kind!r:.60} must be an instance of a subclass of Kind")
    for both in ([*given], ["reduce=", "reduce_state="] if reduce and reduce_state else []):
        if len(both) > 1:
            raise UsageError(f"declare({classes!r:.60}): pass {both[0]} or {both[1]}, not both")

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
        data_parts=numbers.parts if numbers else None,
        arrays=numbers.arrays if numbers else None,
        growth=growth,
        shared=shared,
        lacks_position=lacks_position,
        is_whole=whole,
        by_attributes=by_attributes,
        is_constant=not restored,
        is_given=handle or bool(kind and kind.is_given),
        in_graphs=in_graphs,
        renew=renew,
    )
    if made_by:
        libraries.makers.append(made_by)
        patches.TABLE[patches.When.GRAPH].setdefault(made_by)
    # Check the caller's module instead of `is_loading`, because unpickling may also import one of our adapters.
    is_ours = sys._getframe(1).f_globals.get("__name__", "").startswith("taskgraph.")
    add_rule(classes, adapter, steps_only=handle or steps_only, is_ours=is_ours)


def declare_parts(name: str, parts: Callable[[Any], Iterable[object]]) -> None:
    """Declare which objects the ``save=`` function of a registered class covers, such as the layers of a model.

    The attributes that a program adds to a registered object are saved too, unless they hold such parts.

    Parameters
    ----------
    name
        The full name of the class. Subclasses are included.
    parts
        ``parts(obj)`` returns the covered objects, in the same order in each process.
    """
    libraries.parts[name] = parts


def declare_package(
    name: str,
    *,
    has_own_files: bool = False,
    shows_progress: bool | None = None,
    restores_in_place: bool = False,
    compiles: bool = False,
    normal_form: NormalForm | None = None,
) -> None:
    """Declare special handling for a package or one of its modules.

    Parameters
    ----------
    name
        The full name of the package or module.
    has_own_files
        The files that it opens, such as a cache, are neither inputs nor outputs of the program.
    shows_progress
        It is a progress bar: its generators only pass items through, so they may wrap `taskgraph.steps`. Pass False to
        exempt one module of such a package.
    restores_in_place
        The ``__setstate__`` of its compiled classes also restores an object that is in use.
    compiles
        The closures of its functions hold compiled code and caches, and no state of the program.
    normal_form
        The form into which it brings some of its objects when it uses them. They are compared in that form.
    """
    libraries.normal_forms += [normal_form] if normal_form else []
    if compiles:
        libraries.compilers.add(name)
    if has_own_files:
        WITH_OWN_FILES.add(name)
    if shows_progress is not None:
        libraries.bars[name] = shows_progress
    if restores_in_place:
        libraries.in_place.add(name)


def register_files(find: Callable[[], Iterable[OpenFile]]) -> None:
    """Roll back a library's open files together with the variables of `taskgraph.steps`.

    Parameters
    ----------
    find
        Returns the files that are currently open for writing, in the same order on all ranks.
    """
    libraries.open_files.append(find)


def register_tracker(name: str, tracker: Tracker) -> None:
    """Make a resumed `taskgraph.steps` job continue an experiment tracker's run, saved under `name` in checkpoints."""
    libraries.trackers[name] = tracker


def register_holding(name: str, holding: Holding) -> None:
    """Treat objects that a library holds for the program as variables, saved under `name` in checkpoints."""
    libraries.holdings[name] = holding


def register_generators(name: str, generators: Generators) -> None:
    """Save a library's global random number generators, under `name` in checkpoints."""
    libraries.generators[name] = generators


def register_arrays(
    *,
    shared_memory: Callable[[Iterable[Any]], SharedMemory] | None = None,
    uses_devices: Callable[[], bool] | None = None,
    fault: Callable[[BaseException], Cause | None] | None = None,
    on_disk: Callable[[Any], bool] | None = None,
) -> None:
    """Declare properties that apply to all of a library's arrays.

    Parameters
    ----------
    shared_memory
        Returns a `SharedMemory`. It is called for each pickle, with the arrays that the setup code recreates.
    uses_devices
        Returns whether this process computes on devices, which ranks cannot share.
    fault
        Returns the cause of an exception, or None if the library attributes it to the program.
    on_disk
        Takes any object, and returns whether it is a writable array of this library that is stored in a file, or a
        group of such arrays. A graph reports epochs that accumulate into such an array.
    """
    libraries.on_disk += [on_disk] if on_disk else []
    libraries.shared_memory += [shared_memory] if shared_memory else []
    libraries.uses_devices += [uses_devices] if uses_devices else []
    fault_judges.extend([fault] if fault else [])


def register_devices(
    library: str, select: Callable[[int], Any], reducers: Mapping[type, Callable[[Any], Any]] | None = None
) -> None:
    """Declare how `taskgraph.device` finds the device of a process.

    Parameters
    ----------
    library
        The name of the library's module.
    select
        Takes the index of a rank among the ranks of its machine. Makes that rank's device the current one, and returns
        it.
    reducers
        By type, a function that pickles a delayed value or an argument of ``on_commit``. It is needed if the type's own
        pickle names a device, since the value may be restored in a process with another device.
    """
    libraries.select_device[library] = select
    portable_reducers.update(reducers or {})


def register_cursor(find: Callable[[Iterable[Any]], Cursor | None]) -> None:
    """Let loops resume inside a library's iterables. `find` gets a loop's iterable, and returns a `Cursor` or None."""
    libraries.cursors.append(find)


def register_batching(find: Callable[[Any], Any]) -> None:
    """Let a data loader's epoch continue on a different number of ranks.

    `find` gets the iterable of a loop, and the objects within it. It returns the `Batching` of a loader, and None for
    any other object.
    """
    libraries.batchings.append(find)


def register_examples(examples: Callable[[Any], Iterable[Any]]) -> None:
    """Let a suspended generator of a library, such as a sampler's, resume under another Python or library version.

    `examples` gets the first argument of a saved generator. If it knows that object, it yields new generators of the
    same function and with the same settings, suspended at each place in turn. The saved variables continue at the first
    place that has variables of the same types.
    """
    libraries.examples.append(examples)


def lacks_position(iterable: object) -> str | None:
    """Return the declared reason why a loop cannot resume from the ``state_dict`` of an iterable, or None."""
    declared = adapter_of(type(iterable)).lacks_position
    return None if declared is None else declared(iterable)


def register_thread_generators(
    *, memory: Callable[[], dict[str, ctypes.Array[Any]]], seed: Callable[[bytes], None]
) -> None:
    """Seed, save and watch a compiled library's thread-local random number generators.

    Parameters
    ----------
    memory
        Returns the memory of the calling thread's generators, keyed by their names in checkpoints.
    seed
        Seeds them from 64 bytes. It is called wherever taskgraph seeds the other global generators.
    """
    libraries.thread_generators.append(ThreadGenerators(memory, seed))


@contextmanager
def without_drawing() -> Iterator[None]:
    """Restore the global random number generators when this context exits."""
    with random_state.preserved():
        yield


def not_protected(subject: str, why: str, remedy: str) -> None:
    """Make the job report ``NOT PROTECTED: {subject} is {why}. {remedy}``, once per subject."""
    (note_gap if PROGRAM.watch is None else PROGRAM.watch.reporter.report)(Gap(subject, why, remedy))


def warn(message: str) -> None:
    """Log a warning through the ``taskgraph`` logger. If several ranks have the same one, only the first logs it."""
    log.warning("%s", message)


def require(tested: str, obj: object, *names: str) -> None:
    """Raise `UsageError` unless `obj` has all attributes in `names`, which its adapter needs.

    `tested` names a version of the library that has them, for the error message.
    """
    for name in names:
        if not hasattr(obj, name):
            cls = obj if isinstance(obj, type) else type(obj)
            raise UsageError(
                f"taskgraph's adapter needs {cls.__name__}.{name}, which this version of the library lacks: it was "
                f"tested with {tested}"
            )


def replace_function(name: str, make: Callable[[Any], Any]) -> None:
    """Replace a function or a method of an imported library, given its full name, by ``make(original)``."""
    if imported(name) is None:
        raise UsageError(f"replace_function({name!r}): no such function: import its module first, or correct the name")
    patches.add(patches.When.IMPORT, name, make)
    patches.apply(patches.When.IMPORT, {})


def announce_files(name: str, files: Callable[..., Iterable[tuple[Any, int]]]) -> None:
    """Call `note_open` before each call of a function whose compiled code opens files.

    Parameters
    ----------
    name
        The full name of a function or method. Its module may be imported later.
    files
        Gets the arguments of a call, and returns each file with its flags as for `os.open`. Files that are not given as
        paths are ignored.
    """

    def announcing(function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def announced(*arguments: Any, **keywords: Any) -> Any:
            opened = []
            with suppress(TypeError):  # the wrapped function reports wrong arguments itself
                opened = list(files(*arguments, **keywords))
            for path, flags in opened:
                if isinstance(path, str | bytes | os.PathLike):
                    note_open(path, flags)
            return function(*arguments, **keywords)

        return announced

    def replace() -> None:
        if imported(name) is not None:  # another version of the library may lack it
            patches.add(patches.When.ALWAYS, name, announcing)
            patches.apply(patches.When.ALWAYS, {})

    if imported(name) is None:
        after_import(".".join(name.split(".")[:2]), replace)
    replace()


def compare_by(name: str, content: Callable[[Any], object]) -> None:
    """Compare the instances of the class with the full name `name` by ``content(obj)``, instead of by attributes.

    A job compares the attributes of its tasks between processes and runs. Use this to leave out locks and lazy caches.
    """
    if (cls := imported(name)) is not None:
        COMPARED_BY[cls] = content


def wrap(obj: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace the method `name` of one object. `wrapper` gets the original method, then the call's arguments."""
    setattr(obj, name, _Wrapped(wrapper, getattr(obj, name)))


@contextmanager
def wrapped(obj: object, **wrappers: Callable[..., Any]) -> Iterator[None]:
    """Replace methods as `wrap` does, for the duration of this context."""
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
    """A method that `wrap` has replaced. If its object is pickled or deep-copied, the copy gets the original method."""

    def __init__(self, wrapper: Callable[..., Any], method: Callable[..., Any]) -> None:
        self._wrapper, self.__wrapped__ = wrapper, method

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return self._wrapper(self.__wrapped__, *arguments, **keywords)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self.__wrapped__,)


register(_Wrapped, scratch=True)
