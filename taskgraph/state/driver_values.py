"""Give the driver its own values back after a job that was restored.

The state of a task may refer to objects of the driver, such as its configuration or its data. A restore fills these in
place like any other, so that the job goes on with the values with which it began. But those of this run may differ,
after an edit or without a seed, and the rest of the program must not compute with the old ones.

So a snapshot has the *origin* of each such object: its digest before the first epoch. If a restored object still has
this digest, no epoch has changed it. Its content in this run is then set aside, and put back when the job ends.
"""

from __future__ import annotations

import gc
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any, NamedTuple

import numpy as np

from taskgraph.core.protocol.paths import listed, outermost
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.origin import is_of_program
from taskgraph.state.attributes import ATOMS
from taskgraph.state.digest import checksum
from taskgraph.state.entries import Shortcuts, Slot, digest_of_registered, entries_of, is_ours
from taskgraph.state.kind import Kind
from taskgraph.state.kinds import BASE
from taskgraph.state.snapshot import Found

log = shared_logger(__name__)

MOST_REFERENCES, MOST_ITEMS = 500_000, 20_000
"""The search for the driver's objects follows this many references in all, the nearest first, and from one object."""

Origins = Mapping[str, int]
"""The digest that each of the driver's objects in a state had before the first epoch, by path."""


class _SetAside(NamedTuple):
    """An object that has its restored content for as long as `digest` returns `origin`, and its content in this run."""

    value: Any
    kind: Kind
    content: Any
    digest: Callable[[], int]
    origin: int


class DriverValues:
    """The values of this run that restores have overwritten, although no epoch had changed them.

    Parameters
    ----------
    search
        Returns a test of whether the driver can reach an object now, such as `reached_from` does. It is first called
        here, so create this before the job's tasks.
    """

    def __init__(self, search: Callable[[], Callable[[object], bool]] = lambda: lambda value: False) -> None:
        self._search, self._is_of_driver = search, search()
        self._aside: dict[int, _SetAside] = {}
        self._named: set[str] = set()

    def origins(self, found: Found) -> Origins:
        """Return the origins of a state that no epoch has changed yet."""
        own = [path for path, (value, kind) in found.items() if self._is_of_driver(value) and not kind.is_fixed]
        paths = _paths(found) if own else {}
        return {path: _digest(found[path][0], paths) for path in own if not found[path][1].is_on_device(found[path][0])}

    @contextmanager
    def restoring(self, found: Found, own: Origins, saved: Origins) -> Iterator[dict[str, int]]:
        """Let the caller fill the objects of a state, given its origins in this process and those of the snapshot.

        Yields the origins of the restored state, which are complete after the block.
        """
        differing = [path for path in own if own[path] != saved.get(path) and path in found]
        paths = _paths(found) if differing else {}
        digests = {path: partial(_digest, found[path][0], paths) for path in differing}
        # Another task may have restored the object already. Then it no longer has the content of this run.
        intact = [path for path in differing if id(found[path][0]) not in self._aside and digests[path]() == own[path]]
        contents = {path: found[path][1].content(found[path][0]) for path in intact if path in saved}
        origins = {path: saved[path] for path in own if path in saved}
        yield origins
        now = {path: digest() for path, digest in digests.items()}
        origins |= {path: own[path] for path in differing if now[path] == own[path]}  # an edit may apply to the job
        for path, content in contents.items():
            if content is not None and now[path] == saved[path]:
                self._aside[id(found[path][0])] = _SetAside(*found[path], content, digests[path], saved[path])
        self._name({path.removesuffix(BASE): found[path][0] for path in intact if path not in origins})

    def _name(self, objects: Mapping[str, object]) -> None:
        paths = [path for path in objects if path not in self._named]
        self._named.update(paths)

        # The search keeps no object alive, so one of a task may have got the id of one that the driver has dropped.
        is_of_driver = self._search() if paths else self._is_of_driver
        if new := outermost(path for path in paths if is_of_driver(objects[path])):
            log.warning(
                "the checkpoint's values have replaced those of this run in %s, which the driver refers to as well. "
                "This checkpoint cannot tell whether the job had changed them, so the rest of the program gets the "
                "restored values too. If it needs those of this run, create them again after the job",
                listed(new),
                extra={"subject": f"the driver's values in {new}"},
            )

    @contextmanager
    def of_this_run(self) -> Iterator[None]:
        """Let the objects have the values of this run within a block, such as one that builds a task."""
        unchanged = self._unchanged()
        restored = [one.kind.content(one.value) for one in unchanged]
        for one in unchanged:
            one.kind.fill(one.value, one.content)
        try:
            yield
        finally:
            for one, content in zip(unchanged, restored, strict=True):
                self._aside[id(one.value)] = one._replace(content=one.kind.content(one.value))  # `init` may change it
                one.kind.fill(one.value, content)

    def put_back(self) -> None:
        """Give the objects the values of this run, unless an epoch has changed them since the restore."""
        for one in self._unchanged():
            one.kind.fill(one.value, one.content)
        self._aside.clear()

    def _unchanged(self) -> list[_SetAside]:
        return sorted(
            (one for one in self._aside.values() if one.digest() == one.origin), key=lambda one: one.kind.order
        )


def _paths(found: Found) -> dict[int, str]:
    return {id(value): path for path, (value, _) in found.items()}


def _digest(value: object, paths: Mapping[int, str]) -> int:
    """Return a digest of an object's own content. Other objects that are restored in place count only by their path."""

    def by_path(part: object) -> int | None:
        return checksum(paths[id(part)]) if part is not value and id(part) in paths else digest_of_registered(part)

    entries = entries_of([Slot("", value)], {}, shortcuts=Shortcuts(summary=by_path))
    return checksum([(path, entry.digest) for path, entry in entries.items()])


def reached_from(roots: Iterable[object], apart: Iterable[object] = ()) -> Callable[[object], bool]:
    """Return a test of whether an object is one that the program can reach from `roots` now.

    The search runs no code of the objects, and keeps none alive. It enters neither the modules and classes of libraries
    nor the objects `apart`.
    """
    found = set(excluded := set(map(id, apart)))
    todo, left = deque(roots), MOST_REFERENCES
    while todo:
        if id(value := todo.popleft()) in found or issubclass(type(value), (*ATOMS, CodeType, FrameType)):
            continue
        found.add(id(value))
        if left > 0:
            with suppress(Exception):  # the search meets objects of any library
                todo += (parts := _referents(value)[:MOST_ITEMS])
                left -= len(parts)
    found -= excluded
    return lambda value: id(value) in found


def _referents(value: Any) -> list[object]:
    cls = type(value)
    if issubclass(cls, np.ndarray):
        items = np.asarray(value).flat[:MOST_ITEMS] if value.dtype == object else ()
        return [value.base, *items, *gc.get_referents(value)]
    if issubclass(cls, ModuleType):
        names = object.__getattribute__(value, "__dict__")  # any other access would load a lazy module
        return list(names.values()) if is_of_program(names.get("__name__")) else []
    if issubclass(cls, type):
        return [*vars(value).values(), *value.__bases__] if is_of_program(value.__module__) else []
    if cls is FunctionType:
        own = value.__closure__, value.__defaults__, value.__kwdefaults__, value.__dict__
        return [*own, sys.modules.get(value.__module__)]
    return [] if is_ours(value) else gc.get_referents(value)
