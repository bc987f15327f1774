"""Name the objects of a loop's state whose values taskgraph cannot read, such as those of compiled classes.

A resume is ``verified`` if the restored state equals the saved one. For an object that cannot be read nobody can tell,
so each of them prevents that verdict (see `Unseen`).

The comparison uses *excerpts*, which are small samples of the objects. They are taken after every snapshot, so their
search has limits and may miss such an object. The search here runs only after a resume and in a check, and visits all.
"""

from __future__ import annotations

import collections
import re
import weakref
from collections.abc import Mapping
from typing import Any

import numpy as np

from taskgraph._native.state.objects import checksum_of_atoms
from taskgraph.core.protocol.verdict import Unseen
from taskgraph.data_classes import NamedTuple
from taskgraph.state.comparing.excerpts import COPIED, UNREADABLE, Excerpt, look_at
from taskgraph.state.finding.walk import LONGEST_PATH
from taskgraph.state.objects.internals import compiled_bytes, internals_of
from taskgraph.state.objects.kinds import DICT, REDUCED, SCRATCH, SEQUENCE, SET, TUPLE, kind_of
from taskgraph.state.registry.adapter import adapter_of, registered_by_program
from taskgraph.state.registry.attributes import ATOMS, has_address
from taskgraph.state.registry.kind import Kind

_INSIDE = re.compile(r"\(\w+\).*")
"""The end of a path that leads into a pickle or a set, and so means nothing to the user."""


class _Part(NamedTuple):
    """An object to visit. It `is_internal` if it lies within an object that says itself how to save it."""

    path: str
    value: object
    is_internal: bool


def unseen_in(roots: Mapping[str, object]) -> Unseen:
    """Return the objects that some variables lead to, and that cannot be read."""
    todo = collections.deque(_Part(path, value, is_internal=False) for path, value in roots.items())
    seen: dict[int, object] = {}  # keeps the objects alive, so that no id is used twice
    unread, copies = [], []
    while todo:
        path, value, is_internal = todo.popleft()
        if issubclass(type(value), (*ATOMS, *weakref.ProxyTypes)) or id(value) in seen:
            continue
        seen[id(value)] = value
        try:
            with np.errstate(all="ignore"):
                excerpt, parts = _read(value, is_internal=is_internal)
        except Exception:  # a library may raise anything
            excerpt, parts = UNREADABLE, []
        if excerpt is UNREADABLE or excerpt is COPIED:
            unread.append(_INSIDE.sub("", path))
        else:
            todo.extend(part._replace(path=(path + part.path)[:LONGEST_PATH]) for part in parts)
        if excerpt is COPIED and not is_internal:
            copies.append(path)
    # Only between two copies can a reference break. `joined` drops repeated paths, and limits their number.
    return Unseen().joined(Unseen(unread, copies if len(copies) > 1 else ()))


def _read(value: Any, *, is_internal: bool) -> tuple[Excerpt | None, list[_Part]]:
    """Return the excerpt of an object, and all its parts. Their paths are relative to the object."""
    kind = kind_of(value)
    if kind is SCRATCH:
        return None, []
    if kind is not None and kind in (SEQUENCE, TUPLE, DICT, SET):
        excerpt, parts = None, _items_of(value, kind)
    else:
        excerpt, some = look_at(value, kind, is_internal=is_internal)
        parts = list(some)
    if excerpt is COPIED:
        return excerpt, []

    internals = internals_of(value, kind)
    if internals is None or _hides_state(value, kind, is_internal=is_internal):
        return UNREADABLE, []
    are_internal = is_internal or adapter_of(type(value)).is_given
    listed = [_Part(label, part, are_internal) for label, part in parts]
    return excerpt, listed + [_Part(label, part, is_internal=True) for label, part in internals]


def _items_of(container: Any, kind: Kind) -> list[tuple[str, object]]:
    """Return the parts of a container, and its keys. One that holds only numbers and strings needs no visit."""
    if not type(container).__dictoffset__ and checksum_of_atoms(container):
        return []
    keys = [("(keys)", list(container))] if kind in (DICT, SET) else []
    return [*kind.parts(container), *keys]


def _hides_state(value: object, kind: Kind | None, *, is_internal: bool) -> bool:
    """Return whether an object that is saved by code of its own may have state that its attributes do not show.

    Such state is in the fields of a compiled class, or behind an attribute that holds an address.
    """
    is_registered = registered_by_program(type(value)) is not None
    if is_registered and compiled_bytes(type(value)):
        return True
    saves_itself = is_internal or is_registered or kind in (None, REDUCED)
    return saves_itself and has_address(value)
