"""Make a trial copy of one object in a state, as a resume would, without affecting the other objects.

A *trial* tests before any failure whether an object survives being saved and restored. A snapshot refers by path to the
objects that are restored in place. A trial must not pass these live objects to a library's ``__setstate__``, which
might modify them, so it first makes *stand-ins* for them. Stand-ins are copied attribute by attribute, which runs no
library code. Any error after that point would therefore occur in a real resume too.
"""

from __future__ import annotations

import io
import itertools
import os
import sys
import threading
import types
import warnings
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, redirect_stdout, suppress
from functools import partial
from typing import Any, Self

from taskgraph.core.system.memory import available_memory
from taskgraph.core.system.origin import is_standard, own_work
from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.core.tasks.pickled_names import is_at_module_level
from taskgraph.state.objects import random_state
from taskgraph.state.objects.files import is_standard_stream
from taskgraph.state.objects.iterators import ITERATOR
from taskgraph.state.objects.kinds import AS_IT_IS, LOCK, kind_of, reduced
from taskgraph.state.objects.packed import Packed
from taskgraph.state.objects.whole import reduce_by_attributes
from taskgraph.state.outputs import file_events
from taskgraph.state.probes.budget import BUDGET
from taskgraph.state.registry.adapter import SCRATCH_OBJECTS, Adapter, adapter_of, full_name, libraries
from taskgraph.state.registry.attributes import ATOMS, builtin_type, dict_of
from taskgraph.state.saving.pickling import NO_TASK, CannotCopy, StatePickler, StateUnpickler

# Keep the side effects of loading a trial copy from changing the job. `taskgraph.state.probes.dry_run` tests whether
# objects can be restored by loading their pickles, which runs constructors and ``__setstate__``. That code may draw
# random numbers, print, write files, count its instances or add them to a registry. A job must give the same result
# whether or not such a trial has run, so these effects are blocked or undone.

_MOST_ITEMS = 10_000
_TABLES = dict, weakref.WeakKeyDictionary, weakref.WeakValueDictionary
_WRITES = os.O_WRONLY | os.O_RDWR | os.O_TRUNC | os.O_CREAT


class Untried(BaseException):
    """Abandons a trial that would be unsafe, or would prove nothing.

    It does not derive from `Exception`, so that a library's ``except Exception`` does not catch it.
    """


@contextmanager
def isolated(classes: Collection[type]) -> Iterator[None]:
    """Suppress the side effects of creating instances of `classes` within this context.

    Standard output and warnings are discarded, and file writes are blocked. On exit, the global random generators are
    restored, and so are the counters, generators and registries of these classes and their modules.

    Raises
    ------
    Untried
        The code was about to change a file.
    """
    guard = partial(_refuse_writing, threading.get_ident())
    with ExitStack() as stack, own_work(), warnings.catch_warnings(action="ignore"), redirect_stdout(io.StringIO()):
        stack.enter_context(random_state.preserved())
        for undo in _undoers(classes):
            stack.callback(undo)
        file_events.listeners.insert(0, guard)
        stack.callback(file_events.listeners.remove, guard)
        yield


def _refuse_writing(thread: int, event: str, arguments: tuple[Any, ...]) -> None:
    only_reads = event in ("os.listdir", "os.scandir") or (event == "open" and not arguments[2] & _WRITES)
    is_of_import = isinstance(arguments[0], int) or "__pycache__" in str(arguments[0])
    if threading.get_ident() == thread and not (only_reads or is_of_import):
        raise Untried


def _undoers(classes: Collection[type]) -> Iterator[Callable[[], object]]:
    """Yield callbacks that undo changes to the variables of `classes`, of their bases, and of their modules."""
    bases = {base for cls in classes for base in cls.__mro__ if not is_standard(base)}
    for module in {str(base.__module__) for base in bases}:
        names = dict_of(sys.modules.get(module))
        yield from _of_variables(dict(names), names.get, names.__setitem__, classes)
    for base in bases:
        yield from _of_variables(dict(vars(base)), vars(base).get, partial(type.__setattr__, base), classes)


def _of_variables(
    before: dict[Any, Any],
    get: Callable[[Any], object],
    assign: Callable[[Any, Any], object],
    classes: Collection[type],
    depth: int = 2,
) -> Iterator[Callable[[], object]]:
    """Yield callbacks that undo what a trial may do to the variables of one namespace.

    `before` has the variables' values before the trial, and `get` and `assign` access the namespace. The callbacks
    reset counters and random generators, remove trial copies from lists and dictionaries, and put back objects that
    copies have replaced. All other changes stay: emptying a cache or a table while its "loaded" flag remains set would
    break the library.
    """

    def reset() -> None:
        for key, value in before.items():
            if (now := get(key)) is not value and (type(now) is type(value) is int or type(now) in classes):
                assign(key, value)

    yield reset
    for value in before.values():
        cls = type(value)
        if cls is itertools.count:
            yield partial(ITERATOR.fill, value, ITERATOR.content(value))
        elif cls in random_state.GENERATOR_TYPES and (kind := kind_of(value)) is not None:
            yield partial(kind.fill, value, kind.content(value))
        elif cls is list:
            yield partial(_truncate, value, len(value), classes)
        elif depth and issubclass(cls, _TABLES) and is_standard(cls) and len(value) <= _MOST_ITEMS:
            items = dict(value)
            yield partial(_remove_copies, value, items, classes)
            yield from _of_variables(items, value.get, value.__setitem__, classes, depth - 1)


def _truncate(items: list[object], length: int, classes: Collection[type]) -> None:
    items[length:] = [one for one in items[length:] if type(one) not in classes]


def _remove_copies(table: Any, before: Collection[object], classes: Collection[type]) -> None:
    for key, value in list(table.items()):
        if key not in before and (type(key) in classes or type(value) in classes):
            del table[key]


SMALL = 1 << 20
"""A copy of at most this many bytes is made without checking the free memory or the time budget."""
MOST_WITH_DEVICES = 64 << 20
"""The size limit for trials if devices are in use: a library may unpickle onto a device, of unknown free memory."""
_BYTES_PER_S = 500e6
"""A conservative estimate of a trial's speed. It postpones the trial of a large object until the budget allows it."""
_COPIES = 4
"""A trial needs memory for the pickle, a copy of its arrays, the new object, and that object's pickle to compare."""

_originals: dict[int, object] = {}
"""The original objects of the pickle that is being loaded, by id."""


class TrialPickle:
    """The pickle of an object, made for a trial.

    Parameters
    ----------
    paths
        The paths of the objects that are restored in place, by id. With None, the pickle is for a stand-in, and copies
        plain objects by their attributes instead of through their libraries' pickling methods.
    is_state
        Whether to pickle as a snapshot does, and with the arrays on devices.

    Attributes
    ----------
    referred
        The objects in `paths` that the pickle refers to, by path.
    classes
        The classes of the objects in the pickle, except Python's own.

    Raises
    ------
    Untried
        The object cannot be pickled, or its pickle is not safe to load.
    """

    def __init__(self, value: object, paths: Mapping[int, str] | None, *, is_state: bool = False) -> None:
        stream = io.BytesIO()
        pickler = _Pickler(stream, paths, is_state=is_state)
        try:
            pickler.dump(value)
        except Exception:  # a snapshot reports this, with more detail
            raise Untried from None
        self._packed = Packed(stream.getvalue(), tuple(pickler.large or ()))
        self._originals, self._shared, self.referred = pickler.originals, pickler.shared, pickler.referred
        self.classes = {type(one) for one in pickler.originals.values() if not is_standard(type(one))}
        self.classes -= {cls for cls in self.classes if issubclass(cls, ATOMS)}
        if not is_state and any(isinstance(one, DeviceMemory) for one in self._packed.large):
            raise Untried

    @property
    def nbytes(self) -> int:
        """The size of a copy."""
        return self._packed.nbytes

    def frozen(self) -> Self:
        """Detach the pickle from the original objects, which may change or be freed, and return `self`."""
        self._packed, self._originals = self._packed.frozen(), {}
        return self

    def load(self, known: Mapping[str, object] | None = None) -> Any:
        """Return the copy. `known` has the stand-ins for `referred`, by path. Call this within `trial`."""
        _originals.update(self._originals | self._shared)
        return StateUnpickler(self._packed.frozen(), known).load()


@contextmanager
def trial(*pickles: TrialPickle) -> Iterator[None]:
    """Provide the isolated context in which `pickles` may be loaded. Raise `Untried` if time or memory is short."""
    nbytes = sum(one.nbytes for one in pickles)
    if nbytes > SMALL and not (BUDGET.has_time(nbytes / _BYTES_PER_S) and fits(nbytes)):
        raise Untried
    try:
        with isolated(set[type]().union(*(one.classes for one in pickles))):
            yield
    finally:
        _originals.clear()


_verdicts: dict[tuple[type, object], str] = {}


def why_unrestorable(value: object) -> str:
    """Return why the adapter of an object cannot make it again, as after an upgrade of its library, or an empty text.

    One object is tried for each class and each function that an adapter names for that.
    """
    cls, made = type(value), None
    if (adapter := adapter_of(cls)).reduce and not (adapter.kind or adapter.is_given):
        with suppress(Exception):  # a snapshot reports that
            made = adapter.reduce(value, True)
    if not made or type(made[0]) is not types.FunctionType or made[0].__module__.startswith("taskgraph.state."):
        return ""
    if (key := (cls, made[0].__code__)) not in _verdicts:
        _verdicts[key] = ""
        with BUDGET.spending(), suppress(Untried), trial(pickled := TrialPickle(value, None, is_state=True)):
            try:
                pickled.load()
            except MemoryError:
                pass
            except Exception as error:
                _verdicts[key] = f"the adapter {made[0].__module__} cannot restore a {full_name(cls)}: {error!r}"
    return _verdicts[key]


ADAPTER_REMEDY = "Install a version of the library that it supports, or use tg.register to define how it is saved"


def refuse_unrestorable(values: Iterable[object]) -> None:
    """Raise `CannotCopy` if `why_unrestorable` has a reason for one of some objects."""
    for why in filter(None, map(why_unrestorable, values)):
        raise CannotCopy(f"{why}. {ADAPTER_REMEDY}")


def fits(nbytes: int) -> bool:
    """Return whether there is memory for a trial of `nbytes`, even if one rank per core runs a trial simultaneously."""
    if nbytes > MOST_WITH_DEVICES and any(uses() for uses in libraries.uses_devices):
        return False
    return _COPIES * nbytes * (os.cpu_count() or 1) <= available_memory() // 2


def is_plain(cls: type) -> bool:
    """Return whether `cls` is a class without an adapter, not Python's own, whose instances have only attributes."""
    return builtin_type(cls) is object and not is_standard(cls) and adapter_of(cls) == Adapter()


def made_anew(make: Callable[..., object], arguments: tuple[object, ...]) -> object:
    """Create an object whose state the unpickler is about to set, and make sure that it really is a new one.

    `make` might return a singleton, or an object from a registry. That object is in use by the job and must not be
    overwritten, so `Untried` is raised.
    """
    if isinstance(make, type) and isinstance(make.__new__, types.FunctionType):
        raise Untried  # if `__new__` returned an existing object, `__init__` would reset it
    if id(made := make(*arguments)) in _originals:
        raise Untried
    return made


def _original(number: int) -> object:
    return _originals[number]


class _Pickler(StatePickler):
    def __init__(self, stream: io.BytesIO, paths: Mapping[int, str] | None, *, is_state: bool) -> None:
        super().__init__(stream, paths or {}, NO_TASK, [], is_state=is_state)
        self._makes_stand_ins = paths is None
        self.originals: dict[int, object] = {}
        self.shared: dict[int, object] = {}
        self.referred: dict[str, object] = {}

    def _share(self, value: object) -> tuple[Any, ...]:
        """Reduce `value` to a reference to the original, for code and for objects that belong to the process."""
        self.shared[id(value)] = value
        return _original, (id(value),)

    def persistent_id(self, value: Any) -> Any:
        if id(value) in self.paths:
            self.referred[self.paths[id(value)]] = value
        elif id(value) in SCRATCH_OBJECTS:
            raise Untried
        return super().persistent_id(value)

    def reducer_override(self, value: Any) -> Any:
        cls = type(value)
        self.originals[id(value)] = value
        if value is _original or (issubclass(cls, type) and is_standard(value) and is_at_module_level(value)):
            return super().reducer_override(value)
        if issubclass(cls, type | types.FunctionType) or is_standard_stream(value):
            return self._share(value)
        # The functions of a registered object may be collective, and only a resume or `taskgraph check` may call its
        # `make=`. The `__del__` of a copy might free a resource that the original still uses.
        if adapter_of(cls).is_given or hasattr(cls, "__del__"):
            raise Untried
        if self._makes_stand_ins:
            if is_standard(cls) and kind_of(value) in (LOCK, AS_IT_IS):
                return self._share(value)
            if is_plain(cls) and kind_of(value) is not None:
                return reduce_by_attributes(value, lambda _: True)
        made = super().reducer_override(value)
        if made is NotImplemented and not is_standard(cls) and cls not in self.dispatch_table:
            made = reduced(value)
        if isinstance(made, tuple) and any(one is not None for one in made[2:]):
            return made_anew, made[:2], *made[2:]
        return made
