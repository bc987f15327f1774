"""Give a new process the settings that the script or ``main`` has made in imported modules.

A fork would inherit them, but also the threads of MPI and of libraries, and its rank's order of sets. So a child
imports modules afresh, and each place (`taskgraph.pools.places`) whose digest differs then gets the sender's value.
The others keep their own objects, which may be locks or handles.

All children get the script's settings at their start. A call also carries those that it reads, unless the process of
``main`` has them as the import has left them.
"""

from __future__ import annotations

import copy
import io
import logging
import mmap
import sys
import threading
from collections.abc import Callable, Collection, Iterable, Mapping
from importlib import import_module
from pathlib import PurePath
from tempfile import TemporaryDirectory
from types import FunctionType, ModuleType
from typing import Any

import numpy as np
import xxhash

from taskgraph.core.system.origin import is_of_program
from taskgraph.errors import UsageError
from taskgraph.pools import places
from taskgraph.pools.adapters.settings import LIBRARY_SETTINGS, WITHOUT_EFFECT
from taskgraph.pools.imports import ImportHook
from taskgraph.pools.keys import KeyPickler
from taskgraph.pools.messages import Content, PackedCall, Place, Setting, Step, Variable
from taskgraph.pools.parts import Memo, objects_in, own_attributes
from taskgraph.pools.pickling import SCALARS, CallPickler, bytes_of, digest_of_array, is_importable, load_referring
from taskgraph.pools.places import MISSING, OF_LIBRARY, value_at
from taskgraph.pools.sources import own_modules
from taskgraph.state.objects.views import base_of

log = logging.getLogger(__name__)

_Keep = Callable[[int, Any], Any]

_OF_RANK = str, int, PurePath, TemporaryDirectory
"""Such a value may name a process's own files, so a worker keeps the one that the script of its own rank has."""
_DEEPEST = 3
"""A value that cannot be pickled is taken apart down to this level."""


def _is_mapped(value: object) -> bool:
    """Return whether a value is an array in a file, which may be far larger than the memory."""
    return issubclass(type(value), np.memmap) and isinstance(getattr(value, "_mmap", None), mmap.mmap)


class _SettingHasher(KeyPickler):
    """Computes the digest of a value without the variables that its code reads, which are places of their own."""

    def reducer_override(self, value: Any) -> Any:
        if issubclass(type(value), type | FunctionType) and is_importable(value):
            return NotImplemented
        if issubclass(type(value), ModuleType):
            return str, (value.__name__,)
        if type(value) is np.ndarray and _is_mapped(base := base_of(value)):
            return str, (f"{base.filename} {value.shape}",)  # type: ignore[union-attr]
        if _is_mapped(value):
            return str, (f"{value.filename} {value.offset} {value.shape}",)
        if issubclass(type(value), io.IOBase):
            return str, (str(getattr(value, "name", "")),)
        return super().reducer_override(value)

    def _variables(self, namespace: dict[str, Any], names: Collection[str]) -> dict[str, Any]:
        return super()._variables(namespace, names) if namespace.get("__name__") == "__main__" else {}

    def _surroundings(self) -> list[object]:
        return []


def _digest(value: object, *, as_released: bool = False) -> bytes:
    if value is MISSING:
        return b""
    if type(value) in (bool, float, type(None)) or (type(value) is int and abs(value) < 1 << 64):
        return repr(value).encode()
    return _SettingHasher(digest_of_array, as_released=as_released, by_layout=True).digest(value)


class _SettingPickler(CallPickler):
    """Pickles a value. It refers to the objects of other variables, so that aliases and sentinels keep working."""

    def __init__(self, packer: _Packer, own: Collection[Place]) -> None:
        super().__init__(packer.blob_of_array, {}, shares_files=False)
        self._variables, self._own = packer.variables, own
        self.referred: list[Place] = []

    def persistent_id(self, value: object) -> Place | None:
        if id(value) not in self._variables or (place := places.variable_of(value, self._variables)) in self._own:
            return None
        if place is not None:
            self.referred.append(place)
        return place

    def reducer_override(self, value: Any) -> Any:
        is_view = type(value) is np.ndarray and _is_mapped(base_of(value))
        if is_view or _is_mapped(value) or issubclass(type(value), io.IOBase):
            raise TypeError("it stands for a file")
        return super().reducer_override(value)


class _Packer:
    """Packs values. `CallOrigin` describes `keep`, which may refuse a blob by an exception."""

    def __init__(self, keep: _Keep, variables: dict[int, Place]) -> None:
        self._keep, self.variables = keep, variables
        self.blobs: dict[int, Any] = {}
        self.referred: list[Place] = []
        self.objects: Memo = {}
        """Those of the last value."""

    def blob_of_array(self, array: Any) -> tuple[int, Any]:
        digest = digest_of_array(array)
        return digest, self._keep(digest, bytes_of(array).data)

    def content(self, own: Collection[Place], value: Any, depth: int = 0) -> Content:
        """Return the content of some places. One lock or handle within a value must not cost it its other parts."""
        pickler = _SettingPickler(self, own)
        try:
            pickled = pickler.dumps(value)
            digest = xxhash.xxh3_128_intdigest(pickled)
            self.blobs |= {digest: self._keep(digest, pickled), **pickler.blobs}
        except Exception:
            parts = _parts_of(value) if depth < _DEEPEST else {}
            return {step: self.content((), one, depth + 1) for step, one in parts.items()}
        self.referred += pickler.referred
        self.objects = objects_in(pickler)
        return digest


def _parts_of(value: Any) -> dict[Step, Any]:
    if issubclass(type(value), dict):
        return {(key,): one for key, one in value.items() if type(key) in SCALARS}
    return {} if isinstance(value, type) else dict(own_attributes(value).items())


def _of_libraries(assigned: Iterable[Place]) -> list[Place]:
    found: list[Place] = [(name, OF_LIBRARY) for name in LIBRARY_SETTINGS if name in sys.modules]
    return found + sorted((place for place in assigned if not is_of_program(place[0])), key=repr)


def digests_of_libraries(*, as_released: bool = False) -> dict[str, str]:
    """Return a digest of each setting of a library that may change a result, by its name."""
    found = (place for place in _of_libraries(places.assigned_places()) if place[0] not in WITHOUT_EFFECT)
    found = (place for place in found if not places.is_call(place))
    return {places.label_of(place): _digest(value_at(place), as_released=as_released).hex() for place in found}


def digests_of_setters(assigned: Iterable[Place], packages: Iterable[str]) -> dict[str, str]:
    """Return the same for what the program's calls of setters have left in some packages, even if there are none."""
    found = {package: set[str]() for package in packages}
    for place in filter(places.is_setter, assigned):
        if (package := place[0].partition(".")[0]) in found:
            found[package].update(map(repr, value_at(place).items()))
    return {f"the options of {package}": _digest(sorted(values)).hex() for package, values in found.items()}


def pack_script(keep: _Keep, assigned: Collection[Place], needed: Collection[Place]) -> PackedCall:
    """Return the settings of this process. It is an error if one among `needed` cannot reach a child."""
    of_libraries = _of_libraries(assigned)
    packer, settings = _Packer(keep, places.variables_by_id()), {}
    # A library's variable would refer to itself, if the script has put one of its own objects there.
    packer.variables = {key: place for key, place in packer.variables.items() if place not in of_libraries}
    groups: dict[Place, tuple[Place, ...]] = {}
    owners: dict[int, tuple[Place, object]] = {}
    for place in (*of_libraries, *(one for module in own_modules() for one in places.places_in(module))):
        if (value := value_at(place)) is MISSING:
            continue
        settings[place] = Setting(_digest(value), content := packer.content([place], value), place in needed)
        if isinstance(content, int) and is_of_program(place[0]):
            sharing = {owners.setdefault(key, (place, one))[0] for key, (_, one) in packer.objects.items()}
            if sharing - {place}:
                group = tuple({member for one in (place, *sharing) for member in groups.get(one, [one])})
                groups |= dict.fromkeys(group, group)
    for group in set(groups.values()):
        if isinstance(content := packer.content(group, list(map(value_at, group))), int):
            settings |= {place: settings[place]._replace(content=content, group=group) for place in group}
    return PackedCall(b"", (), packer.blobs, settings=settings)


class ChildSettings:
    """Gives the modules of this process the script's settings as soon as they are imported.

    Parameters
    ----------
    script
        The result of `pack_script`, with its blobs opened.
    """

    def __init__(self, script: PackedCall) -> None:
        self._of_script = _Delivery(script, self._has)
        self._digests: dict[Place, bytes] = {}
        """Those of the places once they had the script's settings."""
        self._modules: set[str] = set()
        self._of_call: _Delivery | None = None
        self._applied: Mapping[Place, Setting] = {}
        self._variables: dict[int, Place] = {}
        self._of_libraries: dict[Place, Any] = {}
        self._groups = {place: setting.group for place, setting in script.settings.items() if setting.group}
        self._packed: dict[tuple[Place, ...], tuple[list[bytes], Content, _Packer]] = {}
        self._wanted: dict[str, list[Place]] = {name: [(name, OF_LIBRARY)] for name in LIBRARY_SETTINGS}
        for place in script.settings:
            self._wanted.setdefault(place[0], []).append(place)
        ImportHook(self._imported, self._wanted).__enter__()
        self._imported([name for name in self._wanted if name in sys.modules])

    def _has(self, place: Place, digest: bytes) -> bool:
        return _digest(value_at(place)) == digest

    def _imported(self, modules: list[str]) -> None:
        # Libraries come first: without its 64 bits, JAX would round the arrays of the program.
        for module in sorted(modules, key=is_of_program):
            is_own, wanted = is_of_program(module), dict.fromkeys(self._wanted.get(module, ()))
            for place in wanted:
                self._of_script.deliver(place)
            for place in places.places_in(module) if is_own else wanted:
                self._digests[place] = _digest(value := value_at(place))
                if not is_own:
                    self._of_libraries[place] = value if place[-1] == OF_LIBRARY or places.is_call(place) else MISSING
            if is_own:
                self._modules.add(module)
        self._variables = {}

    def of_call(
        self, keep: _Keep, needed: Collection[Place], read: Iterable[Variable], words: Collection[str]
    ) -> PackedCall:
        """In the process of ``main``, return the settings for a call that reads some variables and has some words."""
        # Many libraries keep settings for each thread, and a callback's thread would only show their defaults.
        of_libraries = self._of_libraries.copy() if threading.current_thread() is threading.main_thread() else {}
        waiting = [place for place, old in of_libraries.items() if not _is_still(place, old)]
        waiting += [one for module, name in read if module in self._modules for one in places.places_at(module, name)]
        for module in (self._modules - self._wanted.keys()).intersection(words):  # a key does not look into these
            waiting += places.places_in(module)
        settings, blobs, seen = {}, dict[int, Any](), set[Place]()
        while waiting:
            if (place := waiting.pop()) in seen or (value := value_at(place)) is MISSING:
                continue
            seen.add(place)
            if places.is_call(place):  # only the changes of main travel, so that those of the initializer last
                first = self._of_libraries[place]
                value = {key: new for key in first | value if (new := value.get(key, ...)) != first.get(key, ...)}
            digest = _digest(value)
            # The script's own change travels too: the script of the worker's rank may have made another.
            is_of_script = place in self._of_script.replaced and place[0] in self._modules
            if digest == self._digests.get(place) and (not is_of_script or issubclass(type(value), _OF_RANK)):
                continue
            group = self._groups.get(place, ())
            own, digests = group or (place,), [_digest(value_at(one)) for one in group] or [digest]
            if own not in self._packed or self._packed[own][0] != digests:
                packer = _Packer(keep, self._variables_now(value))
                self._packed[own] = digests, packer.content(own, list(map(value_at, group)) or value), packer
            _, content, packer = self._packed[own]
            settings[place] = Setting(digest, content, place in needed, group if isinstance(content, int) else ())
            blobs |= packer.blobs
            waiting += [one for one in packer.referred if one[0] in self._modules]
        return PackedCall(b"", (), blobs, settings=settings)

    def _variables_now(self, value: object) -> dict[int, Place]:
        if type(value) in SCALARS:
            return {}
        if not self._variables:  # going through all libraries takes long
            found = places.variables_by_id().items()
            self._variables = {key: place for key, place in found if place not in self._digests}
        own = {id(value_at(place)): place for place in reversed(self._digests.copy()) if len(place) == 2}
        return own | self._variables

    def apply(self, call: PackedCall) -> None:
        """In a worker, replace the settings of the last call by those of the next."""
        if call.settings == self._applied:
            return
        if self._of_call is not None:
            self._of_call.undo()
        self._of_call, self._applied = _Delivery(call, lambda place, digest: self._digests.get(place) == digest), {}
        try:
            for place in sorted(call.settings, key=lambda place: (is_of_program(place[0]), len(place))):
                import_module(place[0])
                self._of_call.deliver(place)
        except BaseException:
            self._of_call.undo()
            raise
        self._applied = call.settings


def _is_still(place: Place, old: object) -> bool:
    """Return True if a library's settings are surely unchanged. This is much faster than their digest."""
    try:
        return old is not MISSING and bool(value_at(place) == old)
    except Exception:  # a setting may be an array
        return False


class _Delivery:
    """Some settings on their way into this process. `has` tells whether a place needs none, given a digest.

    Attributes
    ----------
    replaced
        The former value of each place that has got a new one.
    """

    def __init__(self, packed: PackedCall, has: Callable[[Place, bytes], bool]) -> None:
        self._waiting, self._blobs, self._has = dict(packed.settings), packed.blobs, has
        self.replaced: dict[Place, Any] = {}

    def deliver(self, place: Place) -> None:
        """Make one setting, unless it has been made."""
        if (setting := self._waiting.pop(place, None)) is None or self._has(place, setting.digest):
            return
        old = value_at(place)
        try:
            for one in setting.group:
                self._waiting.pop(one, None)
            if (new := self._loaded(setting.content, old)) is not old:
                for one, value in zip(setting.group or [place], new if setting.group else [new], strict=True):
                    import_module(one[0])
                    former = dict.fromkeys(value, ...) | value_at(one) if places.is_call(one) else value_at(one)
                    self.replaced.setdefault(one, former)
                    places.assign(one, value)
        except Exception as error:
            if setting.is_needed:
                raise _cannot_send(place) from error
            log.warning(
                "%s stays as its import has left it, since it cannot be sent: %r", places.label_of(place), error
            )
        if setting.is_needed and isinstance(setting.content, dict) and _digest(value_at(place)) != setting.digest:
            raise _cannot_send(place)

    def undo(self) -> None:
        """Put the former values back."""
        while self.replaced:
            places.assign(*self.replaced.popitem())

    def _loaded(self, content: Content, old: Any) -> Any:
        if isinstance(content, int):
            return load_referring(content, self._blobs, self._referred)
        if not content or not (parts := _parts_of(old)):
            return old
        new = copy.copy(old)
        for step, of_part in content.items():
            if (part := self._loaded(of_part, parts.get(step, MISSING))) is not MISSING:
                new.update({step[0]: part}) if isinstance(step, tuple) else vars(new).update({step: part})
        return new

    def _referred(self, place: Place) -> Any:
        import_module(place[0])
        self.deliver(place)
        if (value := value_at(place)) is MISSING:
            raise LookupError(places.label_of(place))
        return value


def _cannot_send(place: Place) -> UsageError:
    return UsageError(
        f"the program has assigned {places.label_of(place)} a value that cannot be sent to another process, such as an "
        "open file or a connection. Assign it in a function that you pass to tg.pool as initializer="
    )
