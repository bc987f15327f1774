"""Name the objects that steps change while their saved form stays the same.

A snapshot trusts a class's own pickle, and the functions given to `taskgraph.register`. Some pickles hold only the
arguments of the constructor, so a resume would reset the object. Once the saved form of an object has changed, the
object is no longer watched: whether that form is complete shows only in a repeated step.
"""

from __future__ import annotations

import collections
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from taskgraph._native.state.references import Reference
from taskgraph.core.protocol.paths import differing, listed
from taskgraph.data_classes import dataclass
from taskgraph.state.comparing.clocks import is_name_of_time
from taskgraph.state.finding.entries import Entry, Slot
from taskgraph.state.objects.internals import has_own_pickle
from taskgraph.state.objects.kinds import REDUCED, SCRATCH
from taskgraph.state.probes.readings import Reading, digest_of_saved, readings_of
from taskgraph.state.registry.adapter import full_name, registered_by_program
from taskgraph.state.registry.attributes import named, significant_attributes
from taskgraph.state.registry.gaps import Gap
from taskgraph.state.registry.kind import Kind
from taskgraph.state.registry.remedies import how_to_register

_MOST_OF_CLASS = 4
"""The number of objects of one class that are watched. They share its pickle, and so its faults."""

_COMPLETE = (
    "Save these attributes in its tg.register call. If the result does not depend on an array, pass it to tg.scratch"
)


@dataclass(slots=True)
class _Watched:
    """An object, which `get` returns while it lives, with its last readings and the digest of its saved form."""

    get: Callable[[], Any]
    readings: Mapping[str, Reading] | None = None
    digest: int | None = None
    num_changes: int = 0


class Omissions:
    """The watched objects of one loop.

    Parameters
    ----------
    found, paths
        The objects that are restored in place, and their paths by id.
    beside
        Returns the attributes that are saved beside a registered object.
    """

    def __init__(
        self,
        found: Mapping[str, tuple[Reference, Kind]],
        paths: Mapping[int, str],
        beside: Callable[[], Iterable[Slot]],
    ) -> None:
        self._paths, self._beside = paths, beside
        self._watched: dict[str, _Watched] = {}
        self._classes = collections.Counter[type]()
        for path, (reference, kind) in found.items():
            value = reference.get()
            is_registered = kind.is_given and kind is not SCRATCH and registered_by_program(type(value))
            if is_registered or (kind is REDUCED and has_own_pickle(type(value))):
                self._add(path, _Watched(reference.get))

    def add_copied(self, entries: Iterable[Entry]) -> None:
        """Also watch the objects that a resume replaces by copies, for as long as the program keeps them."""
        for entry in entries:
            if entry.is_opaque and entry.kind is None and has_own_pickle(type(entry.slot.value)):
                with suppress(TypeError):  # it has no weak references
                    self._add(entry.slot.path, _Watched(weakref.ref(entry.slot.value)))

    def _add(self, path: str, watched: _Watched) -> None:
        cls = type(watched.get())
        self._classes[cls] += 1
        if self._classes[cls] <= _MOST_OF_CLASS:
            self._watched[path] = watched

    def begin_again(self) -> None:
        """Do not count the changes so far."""
        self._watched = {path: _Watched(one.get) for path, one in self._watched.items()}

    def changes(self, contents: Iterable[tuple[str, Any]]) -> Iterator[Gap]:
        """Yield the new gaps, given the contents of a snapshot. Calling ``save=`` again might need the other ranks."""
        forms = dict(contents) if self._watched else {}
        for path, watched in list(self._watched.items()):
            value, before = watched.get(), watched.readings
            now = watched.readings = self._read(path, value)
            names = differing(before or {}, now, only_common=True)
            if before is not None and not names:
                continue
            form = forms.get(path) if id(value) in self._paths else value
            # With a collective registration, only the first rank of each host has the files.
            is_elsewhere = form is None or (type(form) is dict and not form)
            digest = None if is_elsewhere else digest_of_saved(form, self._paths)
            if digest is None or watched.digest not in (None, digest):
                del self._watched[path]
                continue
            watched.digest = digest
            watched.num_changes += bool(names)
            # A number that changes once may belong to a setup on first use, which a resume repeats.
            if watched.num_changes > 1 or any(now[name].is_bulk for name in names):
                del self._watched[path]
                yield _gap(path, type(value), names)

    def _read(self, path: str, value: object) -> dict[str, Reading]:
        """Return the readings of an object. Timers are left to the repeated step, which only lists them."""
        beside = {slot.path for slot in self._beside()}
        parts = (part for part in named(significant_attributes(value)) if path + part[0] not in beside)
        readings = readings_of(parts, self._paths).items()
        return {path + label: one for label, one in readings if one.is_bulk or not is_name_of_time(label)}


def _gap(path: str, cls: type, names: Iterable[str]) -> Gap:
    form, remedy = ("registered state", _COMPLETE) if registered_by_program(cls) else ("pickle", how_to_register(cls))
    why = f"an object of class {full_name(cls)} whose {form} stays the same while steps change {listed(names)}"
    return Gap(path, why, remedy)
