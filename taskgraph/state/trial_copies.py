"""Copy one object of a state the way a resume would, without touching the others.

A snapshot refers to the objects that are restored in place by their paths. A trial must not hand the real ones to a
library's ``__setstate__``, so it first makes stand-ins for them. These are copied attribute by attribute, which calls
no library. Whatever fails after that would fail in a resume too.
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
"""A copy of at most this many bytes is made without a look at the free memory and the budget."""
MOST_WITH_DEVICES = 64 << 20
"""A library may load its pickle onto a device, whose free memory is unknown."""
_BYTES_PER_S = 500e6
"""A cautious guess at the speed of a trial, which postpones that of a large object until it is affordable."""
_COPIES = 4
"""A trial holds the pickle, a copy of its arrays, the new object, and the pickle of that for the comparison."""

_originals: dict[int, object] = {}
"""The objects of the pickle that is being loaded, by id."""


class TrialPickle:
    """The pickle of an object, made for a trial.

    Parameters
    ----------
    paths
        The objects that are restored in place, by id. None: make stand-ins, without the pickles of libraries.

    Attributes
    ----------
    referred
        Those of these objects that the pickle refers to, by path.
    classes
        The classes of the objects within it, without those of Python itself.

    Raises
    ------
    Untried
        The object has no pickle, or one that is not safe to load.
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
        """Detach the pickle from the objects that it was made of, which may change or end, and return it."""
        self._packed, self._originals = self._packed.frozen(), {}
        return self

    def load(self, known: Mapping[str, object] | None = None) -> Any:
        """Return the copy, given stand-ins for `referred`. Call this within `trial`."""
        _originals.update(self._originals | self._shared)
        return StateUnpickler(self._packed.frozen(), known).load()


@contextmanager
def trial(*pickles: TrialPickle) -> Iterator[None]:
    """Return the context in which some pickles may be loaded. Raises `Untried` if time or memory is short."""
    nbytes = sum(one.nbytes for one in pickles)
    if nbytes > SMALL and not (BUDGET.has_time(nbytes / _BYTES_PER_S) and fits(nbytes)):
        raise Untried
    try:
        with isolated(set[type]().union(*(one.classes for one in pickles))):
            yield
    finally:
        _originals.clear()


def fits(nbytes: int) -> bool:
    """Return whether there is memory for a trial, even if a rank on each core of the host makes one at once."""
    if nbytes > MOST_WITH_DEVICES and any(uses() for uses in libraries.uses_devices):
        return False
    return _COPIES * nbytes * (os.cpu_count() or 1) <= available_memory() // 2


def is_plain(cls: type) -> bool:
    """Return whether the attributes of a library's objects are all that they contain."""
    return builtin_type(cls) is object and not is_standard(cls) and adapter_of(cls) == Adapter()


def made_anew(make: Callable[..., object], arguments: tuple[object, ...]) -> object:
    """Make an object that is about to get a state. A singleton, or one from a registry, is the job's own."""
    if isinstance(make, type) and isinstance(make.__new__, types.FunctionType):
        raise Untried  # if `__new__` returned an old object, `__init__` would reset it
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
        """Let the copy refer to the object itself, which is code or belongs to the process."""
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
        # A registered object may be collective, and only a resume or `taskgraph check` calls its `make=`. The end of a
        # copy with `__del__` might free what belongs to both.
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
