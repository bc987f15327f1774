"""What a loop over `taskgraph.steps` yields, and how it finds its place among these items again."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterable, Iterator, Sized
from contextlib import suppress
from typing import Any, cast

from taskgraph.errors import UsageError
from taskgraph.loop.state import random_state
from taskgraph.loop.state.adapter import Cursor, adapter_of, libraries
from taskgraph.loop.state.attributes import ATOMS
from taskgraph.loop.state.digest import checksum
from taskgraph.loop.state.kind import Kind
from taskgraph.loop.state.pickling import dumps, loads
from taskgraph.loop.state.random_state import GENERATOR, PYTHON_GENERATOR, STATEFUL_GENERATOR
from taskgraph.loop.state.walk import Unkeepable, reach


class Items:
    """The items of one run of a loop. This class is for those that are drawn again, up to the saved step.

    Attributes
    ----------
    length
        Their number, or None if that is not known.
    can_go_on
        Whether a later run may add items to a loop that has ended.
    """

    can_go_on = False

    def __init__(self, source: Iterable[Any]) -> None:
        self._source = source
        self._start = b""
        self.length: int | None = None
        if isinstance(source, Sized):
            with suppress(TypeError):  # a loader has no length if its data set has none
                self.length = len(source)

    def begin(self) -> Iterator[Any]:
        """Return all items."""
        generators = {path: kind.content(one) for path, one, kind in self._generators()}
        self._start = dumps((random_state.take(), generators))
        return iter(self._source)

    def place(self) -> bytes:
        """Return what `resume` needs, apart from the number of the step."""
        return self._start

    def align(self, place: bytes) -> None:
        """Let the items begin where they did in the run that has saved a place. Raise UsageError if they cannot."""

    def resume(self, step: int, place: bytes) -> Iterator[Any]:
        """Return the items from a step on. This may draw random numbers, so restore the state afterwards."""
        of_process, generators = loads(place)
        random_state.restore(of_process)
        for path, one, kind in self._generators():
            if path in generators:
                kind.fill(one, generators[path])
        self._start, items = place, iter(self._source)
        if (drawn := sum(1 for _ in itertools.islice(items, step))) < step:
            raise UsageError(f"the loop was at step {step}, and has only {drawn} items now")
        return items

    def _generators(self) -> Iterator[tuple[str, Any, Kind]]:
        with suppress(Unkeepable):  # such as a data set with an open file
            for path, one, kind in reach({"items": self._source}):
                if kind in (GENERATOR, PYTHON_GENERATOR, STATEFUL_GENERATOR):
                    yield path, one, kind


class _Listed(Items):
    """The items of a list, or all numbers from 0 on."""

    can_go_on = True

    def begin(self) -> Iterator[Any]:
        return iter(self._source)

    def place(self) -> bytes:
        first = self._source[:1] if isinstance(self._source, list | tuple) else ()
        return dumps([checksum(one) for one in first if issubclass(type(one), ATOMS)])

    def align(self, place: bytes) -> None:
        if loads(place) != loads(self.place()):
            raise UsageError("the list of the loop begins with another item than the first time: give it all items")

    def resume(self, step: int, place: bytes) -> Iterator[Any]:
        return itertools.islice(self._source, step, None)


class _Numbers(Items):
    """A range. Its saved start counts, since restart code of the program's own may have moved it."""

    can_go_on = True
    _source: range

    def begin(self) -> Iterator[Any]:
        return iter(self._source)

    def place(self) -> bytes:
        return dumps((self._source.start, self._source.step))

    def align(self, place: bytes) -> None:
        start, by = loads(place)
        if by != self._source.step:
            raise UsageError(f"the loop counts by {self._source.step}, and was saved when it counted by {by}")
        self._source = range(start, self._source.stop, by)
        self.length = len(self._source)

    def resume(self, step: int, place: bytes) -> Iterator[Any]:
        return iter(self._source[step:])


class _Stateful(Items):
    """Items of an object with `state_dict` and `load_state_dict`."""

    def begin(self) -> Iterator[Any]:
        return iter(self._source)

    def place(self) -> bytes:
        return dumps(cast("Any", self._source).state_dict())

    def resume(self, step: int, place: bytes) -> Iterator[Any]:
        cast("Any", self._source).load_state_dict(loads(place))
        return iter(self._source)


class _WithCursor(Items):
    """Items whose place an adapter saves. If it cannot, they are drawn again."""

    def __init__(self, source: Iterable[Any], cursor: Cursor) -> None:
        super().__init__(source)
        self._cursor = cursor
        self._items: Iterator[Any] | None = None

    def begin(self) -> Iterator[Any]:
        self._items = super().begin()
        return self._items

    def place(self) -> bytes:
        return b"" if self._items is None else _OF_CURSOR + dumps((super().place(), self._cursor.place(self._items)))

    def resume(self, step: int, place: bytes) -> Iterator[Any]:
        if place.startswith(_OF_CURSOR):  # else an earlier release has saved it
            place, of_cursor = loads(place.removeprefix(_OF_CURSOR))
            self._start, self._items = place, self._cursor.resume(step, of_cursor)
        if self._items is None:
            self._items = super().resume(step, place)
        return self._items


_OF_CURSOR = b"cursor "


class _Redrawn(Items):
    """Items of an object whose `state_dict` lacks their position."""

    def __init__(self, source: Iterable[Any], why: str) -> None:
        super().__init__(source)
        self._why = why

    def resume(self, step: int, place: bytes) -> Iterator[Any]:
        if not isinstance(loads(place), tuple):  # an earlier release has saved the state
            return _Stateful(self._source).resume(step, place)
        if step:
            print(f"taskgraph: the loop draws {step} items again, because {self._why}", file=sys.stderr, flush=True)
        return super().resume(step, place)


def _of_adapter(source: Iterable[Any]) -> Items | None:
    lacks_position = adapter_of(type(source)).lacks_position
    for cursor in filter(None, (cursor_for(source) for cursor_for in libraries.cursors)):
        return _WithCursor(source, cursor)
    why = lacks_position and lacks_position(source)
    return _Redrawn(source, why) if why else None


def items_of(source: Iterable[Any] | None) -> Items:
    """Return the items for a run of a loop. None: all numbers from 0 on."""
    if source is None or type(source) in (list, tuple):
        return _Listed(itertools.count() if source is None else source)
    if type(source) is range:
        return _Numbers(source)
    if (items := _of_adapter(source)) is not None:
        return items
    return _Stateful(source) if hasattr(source, "state_dict") and hasattr(source, "load_state_dict") else Items(source)
