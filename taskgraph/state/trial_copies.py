"""Make a trial copy of one object in a state, as a resume would, without affecting the other objects.

A *trial* tests before any failure whether an object survives being saved and restored. A snapshot refers by path to the
objects that are restored in place. A trial must not pass these live objects to a library's ``__setstate__``, which
might modify them, so it first makes *stand-ins* for them. Stand-ins are copied attribute by attribute, which runs no
library code. Any error after that point would therefore occur in a real resume too.
"""

from __future__ import annotations

import io
import os
import types
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Self

from taskgraph.core.system.memory import available_memory
from taskgraph.core.system.origin import is_standard
from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.core.tasks.pickled_names import is_at_module_level
from taskgraph.state.adapter import SCRATCH_OBJECTS, Adapter, adapter_of, libraries
from taskgraph.state.attributes import ATOMS, builtin_type
from taskgraph.state.budget import BUDGET
from taskgraph.state.files import is_standard_stream
from taskgraph.state.isolation import Untried, isolated
from taskgraph.state.kinds import AS_IT_IS, LOCK, kind_of, reduced
from taskgraph.state.packed import Packed
from taskgraph.state.pickling import NO_TASK, StatePickler, StateUnpickler
from taskgraph.state.whole import reduce_by_attributes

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

    def __init__(self, value: object, paths: Mapping[int, str] | None) -> None:
        stream = io.BytesIO()
        pickler = _Pickler(stream, paths)
        try:
            pickler.dump(value)
        except Exception:  # a snapshot reports this, with more detail
            raise Untried from None
        self._packed = Packed(stream.getvalue(), tuple(pickler.large or ()))
        self._originals, self._shared, self.referred = pickler.originals, pickler.shared, pickler.referred
        self.classes = {type(one) for one in pickler.originals.values() if not is_standard(type(one))}
        self.classes -= {cls for cls in self.classes if issubclass(cls, ATOMS)}
        if any(isinstance(one, DeviceMemory) for one in self._packed.large):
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
    def __init__(self, stream: io.BytesIO, paths: Mapping[int, str] | None) -> None:
        super().__init__(stream, paths or {}, NO_TASK, [])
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
