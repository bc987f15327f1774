"""Watch the attributes of a task's *helpers*: instances of the program's own classes within its attributes.

The code that loads ``self.stages`` rarely shows what will happen to ``self.stages[1].buffer``, because the helper may
be called in a loop, through a wrapper, or by a library. So we postpone the decision until the helper's own attribute is
first accessed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from types import FrameType
from typing import NamedTuple

from taskgraph._native.state.objects import PerType
from taskgraph.core.protocol.paths import is_within
from taskgraph.core.system.origin import is_of_program, is_standard
from taskgraph.core.tasks.task import Task
from taskgraph.graph.audit.attribute_watch import AttributeWatch, can_watch
from taskgraph.state.attributes import builtin_type
from taskgraph.state.cpython.attribute_use import AttributeUse
from taskgraph.state.cpython.flow import code_within

_ATTRIBUTE = re.compile(r"\.(\w+)")
_INDIRECT = {"vars", "__dict__", "__getattr__", "__getattribute__"}
"""With these, code can read an attribute without a watch noticing."""
_COPYING = {"put", "on_commit", "dump", "dumps", "copy", "deepcopy", "save"}


class AttributePlace(NamedTuple):
    """An attribute of a task or of one of its helpers.

    Attributes
    ----------
    name
        The task's attribute that is, or contains, this attribute.
    start
        The path of `owner` within the task's attribute, or None if the owner is the task itself.
    """

    name: str
    start: str | None
    owner: object
    attribute: str

    @property
    def path(self) -> str:
        """The path of this attribute within the task's attribute."""
        return "" if self.start is None else f"{self.start}.{self.attribute}"

    def beside(self, attribute: str) -> AttributePlace:
        """Return another attribute of the same object."""
        return self._replace(name=attribute if self.start is None else self.name, attribute=attribute)


@PerType
def _names_in_methods(cls: type) -> frozenset[str] | None:
    """Return the names that a class's methods other than ``__init__`` use, or None if it cannot be a helper."""
    is_ours = is_of_program(cls.__module__) and all(is_of_program(b.__module__) or is_standard(b) for b in cls.__mro__)
    if not is_ours or issubclass(cls, Task) or builtin_type(cls) is not object or not cls.__dictoffset__:
        return None
    names = set[str]()
    for name, member in (pair for base in cls.__mro__[:-1] for pair in vars(base).items() if pair[0] != "__init__"):
        if code := getattr(getattr(member, "fget", member), "__code__", None):
            names.update([name], *(one.co_names for one in (code, *code_within(code))))
    return None if names & _INDIRECT else frozenset(names)


def is_helper(value: object) -> bool:
    """Return whether the attributes of an object can be watched."""
    return _names_in_methods(type(value)) is not None


def place_of(
    name: str, path: str, helpers: Mapping[str, object], used: str, use: AttributeUse | None
) -> AttributePlace | None:
    """Return the innermost helper attribute that contains a path, if any read of the path must load that attribute.

    Parameters
    ----------
    helpers
        The helpers within the attribute `name`, by path.
    used
        The path of the part that the code is about to use.
    use
        What the code does with that part as a whole, or None if it loads one of the part's methods.
    """
    # A helper that is used in any other way may be pickled, which would read its attributes without a watch noticing.
    is_entered = use is None or use.is_entered or (use.call is not None and not use.call.function)
    is_argument = use is not None and use.call is not None and _COPYING.isdisjoint(use.call.function)
    for found in reversed(list(_ATTRIBUTE.finditer(path))):
        start, attribute = path[: found.start()], found[1]
        if (owner := helpers.get(start)) is None or not can_watch(type(owner), attribute):
            continue
        is_behind_methods = attribute in (_names_in_methods(type(owner)) or ()) and (
            is_entered or (is_argument and callable(owner))
        )
        if is_behind_methods or is_within(used, path[: found.end()]):
            return AttributePlace(name, start, owner, attribute)
    return None


class HelperWatch:
    """Holds the stale paths that are waiting for an access to a helper's attribute.

    Parameters
    ----------
    on_load
        Called with the attribute, the frame that loads it, and its paths. It removes the paths that it has judged.
    """

    def __init__(self, on_load: Callable[[AttributePlace, FrameType, set[str]], None]) -> None:
        self._on_load = on_load
        self._waiting: dict[tuple[int, str], dict[tuple[str, str], tuple[AttributePlace, set[str]]]] = {}
        self._watches: dict[int, AttributeWatch] = {}

    def __iter__(self) -> Iterator[tuple[str, set[str]]]:
        """Yield ``(task attribute, paths)`` for each set of waiting paths."""
        return ((place.name, paths) for places in self._waiting.values() for place, paths in places.values())

    def add(self, place: AttributePlace, path: str) -> None:
        """Watch a helper's attribute on behalf of a path."""
        owner = id(place.owner)
        if owner not in self._watches:
            self._watches[owner] = AttributeWatch(place.owner, (), partial(self._on_access, owner))
        self._watches[owner].add(place.attribute)
        places = self._waiting.setdefault((owner, place.attribute), {})
        places.setdefault((place.name, place.path), (place, set()))[1].add(path)

    def close(self) -> None:
        """Stop watching, and forget the paths."""
        for watch in self._watches.values():
            watch.close()
        self._waiting, self._watches = {}, {}

    def _on_access(self, owner: int, attribute: str, frame: FrameType | None) -> None:
        places = self._waiting.get((owner, attribute), {})
        for key, (place, paths) in list(places.items()):
            if frame is not None and paths:
                self._on_load(place, frame, paths)
            if frame is None or not paths:
                places.pop(key, None)
        if not places and owner in self._watches:
            self._watches[owner].drop(attribute)
