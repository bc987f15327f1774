"""What a loop over `taskgraph.steps` yields, and how it finds its place among these items again."""

from __future__ import annotations

import gc
import inspect
import itertools
import types
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from contextlib import suppress
from typing import Any, cast

from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.origin import is_of_program
from taskgraph.core.tasks.syntax import digest_of_code
from taskgraph.errors import TaskgraphError, UsageError
from taskgraph.state.comparing.last_item import checksum_with_paths, is_same_item
from taskgraph.state.finding.digest import checksum
from taskgraph.state.finding.walk import Unkeepable, reach
from taskgraph.state.objects import random_state
from taskgraph.state.objects.generators import parts_of
from taskgraph.state.objects.random_state import GENERATOR, PYTHON_GENERATOR, STATEFUL_GENERATOR
from taskgraph.state.registry.adapter import Cursor, adapter_of, libraries
from taskgraph.state.registry.attributes import ATOMS, attributes_of
from taskgraph.state.registry.kind import Kind
from taskgraph.state.saving.pickling import dumps, loads
from taskgraph.state.saving.position import Batching, batching_of
from taskgraph.state.source import released_digests

log = shared_logger(__name__)

_END = object()
SAME_ITEMS = (
    "Loop over a list, for example from sorted(), or generate the items with a fixed seed and independently of "
    "anything that the steps change"
)


class Items:
    """The items of one run of a loop. This class is for those that are drawn again, up to the saved step.

    Attributes
    ----------
    length
        Their number, or None if that is not known.
    can_go_on
        Whether a later run may add items to a loop that has ended.
    last
        A checksum of the last item, which shows whether a resume has drawn the same one. 0: there is none.
    moves_back, last_as_saved
        While a loop resumes: functions that give an item the paths that it had when the state was saved, and the
        checksum of the last item with these paths.
    has_ended
        Whether the current step is the last one, although there are more items.
    """

    can_go_on = False

    def __init__(self, source: Iterable[Any]) -> None:
        self._source = source
        self._start = b""
        self.last = self.last_as_saved = 0
        self.moves_back: list[Callable[[Any], Any]] = []
        self.has_ended = False
        self.length: int | None = None
        if isinstance(source, Sized):
            with suppress(Exception):  # a loader has no length if its data set has none, and `for` does not ask
                self.length = len(source)

    def begin(self) -> Iterator[Any]:
        """Return all items."""
        generators = {path: kind.content(one) for path, one, kind in self._generators()}
        self._start = dumps((random_state.take(), generators))
        return iter(self._source)

    def stride(self, items: Iterator[Any], count: int) -> Iterator[Any]:
        """Yield at most `count` of the items. A boundary may follow the last one."""
        # Like a `for` loop, this calls only `next`, and not again behind the end. `islice` would call `__iter__`,
        # by which a reader that is its own iterator rewinds.
        for left in reversed(range(count)):
            if not left:
                self._before_last()
            if (item := next(items, _END)) is _END:
                return
            if not left:
                self.last = checksum_with_paths(item)
                if self.moves_back:
                    self.last_as_saved = checksum_with_paths(self.as_saved(item))
            yield item

    def ends_at(self, step: int) -> bool:
        """Return whether the items are known to end after `step` of them. Most iterables only hint at their length."""
        return False

    def lists(self) -> list[Sequence[Any]]:
        """Return the lists and tuples that the items come from, also through `enumerate` and `zip`."""
        return list(_lists_within(self._source))

    def replace(self, source: Sequence[Any], items: list[Any]) -> bool:
        """Give one of the `lists` other items before the loop begins. Return whether that is possible."""
        if source is self._source:
            self.length = len(items)
        if isinstance(source, list):
            source[:] = items  # a step may add to it through a variable
        elif source is self._source:
            self._source = tuple(items)
        else:
            return False
        return True

    def resize(self, length: int) -> bool:
        """Change the number of items, if they are a range. Return whether they are."""
        return False

    def as_saved(self, item: Any) -> Any:
        """Return an item with the paths that it had when the state was saved."""
        for move in self.moves_back:
            item = move(item)
        return item

    def _before_last(self) -> None:
        """Prepare for the last item of a stride."""

    def as_state(self) -> Iterator[Any] | None:
        """Return the iterator if it is the program's code that makes the items. Its variables are then state."""
        own = getattr(type(self._source), "__iter__", None)
        if inspect.isgeneratorfunction(own) and is_of_program(own.__module__):
            self._source = iter(self._source)
        return cast("Iterator[Any]", self._source) if list(_stateful_within(self._source)) else None

    def checksum_of_start(self, *, as_released: bool = False) -> int:
        """Return a checksum of the code and the arguments of that iterator. An edit may change them."""
        parts: list[object] = []
        for one in _stateful_within(self._source):
            code = getattr(one, "gi_code", None)
            values = dict(parts_of(one)).values() if code else attributes_of(one).values()
            plain: list[object] = [value for value in values if type(value) in (int, float, str)]
            if code is not None and as_released:
                parts += released_digests.of_generator(code, plain)
            else:  # the first variable of a generator is its position in the bytecode
                parts += [code and digest_of_code(code), *plain[code is not None :]]
        return checksum(parts)

    def place(self) -> bytes:
        """Return what `resume` needs, apart from the number of the step."""
        return self._start

    def first_place(self, place: bytes) -> bytes:
        """Return the place from which `resume` draws the items again from the first, given any that was saved."""
        return place

    def batching(self) -> Batching | None:
        """Return how the samples are dealt to the ranks. None: the items come from no loader."""
        return batching_of(self._source)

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
        if step and (drawn := sum(1 for _ in self.stride(items, step))) < step:
            raise UsageError(f"the loop was at step {step}, but has only {drawn} items now. {SAME_ITEMS}")
        return items

    def _generators(self) -> Iterator[tuple[str, Any, Kind]]:
        with suppress(Unkeepable):  # such as a data set with an open file
            for path, one, kind in reach({"items": self._source}):
                if kind in (GENERATOR, PYTHON_GENERATOR, STATEFUL_GENERATOR):
                    yield path, one, kind


class _Indexed(Items):
    """Items that the number of the step stands for."""

    can_go_on = True

    def batching(self) -> None:
        return None

    def as_state(self) -> None:
        return None

    def stride(self, items: Iterator[Any], count: int) -> Iterator[Any]:
        return itertools.islice(items, count)

    def ends_at(self, step: int) -> bool:
        return step == self.length


class _Listed(_Indexed):
    """The items of a list, or all numbers from 0 on."""

    def begin(self) -> Iterator[Any]:
        return iter(self._source)

    def ends_at(self, step: int) -> bool:
        return isinstance(self._source, Sized) and step >= len(self._source)  # a step may have added to the list

    def lists(self) -> list[Sequence[Any]]:
        return [self._source] if isinstance(self._source, list | tuple) else []

    def place(self) -> bytes:
        first = self._source[:1] if isinstance(self._source, list | tuple) else ()
        return dumps([checksum(self.as_saved(one)) for one in first if issubclass(type(one), ATOMS)])

    def align(self, place: bytes) -> None:
        if loads(place) != loads(self.place()):
            raise UsageError(
                "the loop's list begins with a different item than in the first run: pass the complete list, including "
                "the items that are done"
            )

    def resume(self, step: int, place: bytes) -> Iterator[Any]:
        return itertools.islice(self._source, step, None)


class _Numbers(_Indexed):
    """A range. Its saved start counts, since restart code of the program's own may have moved it."""

    _source: range

    def begin(self) -> Iterator[Any]:
        return iter(self._source)

    def place(self) -> bytes:
        return dumps((self._source.start, self._source.step))

    def align(self, place: bytes) -> None:
        start, by = loads(place)
        if by != self._source.step:
            raise UsageError(f"the loop has a step size of {self._source.step}, but was saved with a step size of {by}")
        self._source = range(start, self._source.stop, by)
        self.length = len(self._source)

    def resize(self, length: int) -> bool:
        start, by = self._source.start, self._source.step
        self._source, self.length = range(start, start + length * by, by), length
        return True

    def resume(self, step: int, place: bytes) -> Iterator[Any]:
        return iter(self._source[step:])


class _Stateful(Items):
    """Items of an object with `state_dict` and `load_state_dict`.

    That state may not have the position. So it is taken one item early, and a resume compares that item. If it differs,
    all items are drawn again.
    """

    _first: bytes | None = None
    _early: tuple[bytes | None, random_state.States] | None = None

    def as_state(self) -> None:
        return None

    def begin(self) -> Iterator[Any]:
        self._first = self._state()
        return super().begin()

    def _before_last(self) -> None:
        self._early = self._state(), random_state.take()

    def _state(self) -> bytes | None:
        try:
            return dumps(cast("Any", self._source).state_dict())
        except Exception:  # such as of a loader whose sampler has no state
            return None

    def _load(self, state: bytes | None) -> bool:
        with suppress(Exception):
            cast("Any", self._source).load_state_dict(loads(cast("bytes", state)))
            return True
        return False

    def place(self) -> bytes:
        return _CHECKED + dumps((self._start, self._first, self._early, self.last))

    def first_place(self, place: bytes) -> bytes:
        start = loads(place.removeprefix(_CHECKED))[0] if place.startswith(_CHECKED) else b""
        return _CHECKED + dumps((start, None, None, 0))

    def resume(self, step: int, place: bytes) -> Iterator[Any]:
        if not place.startswith(_CHECKED):  # a release that has saved the state alone
            self._start, self._first = b"", None
            cast("Any", self._source).load_state_dict(loads(place))
            return iter(self._source)
        self._start, self._first, early, last = loads(place.removeprefix(_CHECKED))
        if early is not None and self._load(early[0]):
            random_state.restore(early[1])
            items = iter(self._source)
            if len(list(self.stride(items, 1))) == 1 and is_same_item(last, self.last):
                return items
        self._load(self._first)
        return super().resume(step, self._start or dumps((random_state.take(), {})))


_CHECKED = b"checked "


def _lists_within(iterator: Any) -> Iterator[Sequence[Any]]:
    if type(iterator) in (type(iter([])), type(iter(()))):
        yield from iterator.__reduce__()[1]
    elif type(iterator) in (enumerate, zip, map):
        for inner in iterator.__reduce__()[1]:
            yield from _lists_within(inner)


def _stateful_within(source: Any) -> Iterator[Any]:
    """Yield the generators, and the iterators of the program, within an iterator such as a `zip`."""
    cls = type(source)
    if cls is types.GeneratorType or (hasattr(cls, "__next__") and is_of_program(cls.__module__)):
        yield source
    elif cls is tuple or (hasattr(cls, "__next__") and cls.__module__ in ("builtins", "itertools")):
        for inner in gc.get_referents(source):
            yield from _stateful_within(inner)


class _WithCursor(Items):
    """Items whose place an adapter saves. If it cannot, they are drawn again."""

    def __init__(self, source: Iterable[Any], cursor: Cursor) -> None:
        super().__init__(source)
        self._cursor = cursor
        self._items: Iterator[Any] | None = None

    def as_state(self) -> None:
        return None

    def begin(self) -> Iterator[Any]:
        self._items = super().begin()
        return self._items

    def place(self) -> bytes:
        return b"" if self._items is None else _OF_CURSOR + dumps((super().place(), self._cursor.place(self._items)))

    def first_place(self, place: bytes) -> bytes:
        return cast("bytes", loads(place.removeprefix(_OF_CURSOR))[0]) if place.startswith(_OF_CURSOR) else place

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

    def as_state(self) -> None:
        return None

    def resume(self, step: int, place: bytes) -> Iterator[Any]:
        if not isinstance(loads(place), tuple):  # an earlier release has saved the state
            return _Stateful(self._source).resume(step, place)
        if step:
            log.warning("the loop reads %d items again, because %s", step, self._why)
        return super().resume(step, place)


def _of_adapter(source: Iterable[Any]) -> Items | None:
    lacks_position = adapter_of(type(source)).lacks_position
    try:
        for cursor in filter(None, (cursor_for(source) for cursor_for in libraries.cursors)):
            return _WithCursor(source, cursor)
        why = lacks_position and lacks_position(source)
    except TaskgraphError:
        raise
    except Exception as error:  # these answers only make a resume faster
        why = f"the adapter of their library failed with {error!r}"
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
