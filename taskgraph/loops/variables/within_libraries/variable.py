"""Single variables within a library. The rest of the library belongs to the process."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from typing import Any

from taskgraph._native.state.checks import Seen
from taskgraph.core.system.once import shared_logger
from taskgraph.state.registry.attributes import is_found_by_name
from taskgraph.state.registry.kind import Kind

log = shared_logger(__name__)

_REPLACEMENTS = "taskgraph.adapters", *(f"taskgraph.loops.run.{name}" for name in ("sandbox", "process", "adapters"))

MISSING = object()
"""The value of a variable that does not exist."""


class Attribute:
    """A variable of a module, a class or an object.

    Attributes
    ----------
    owner, name
        The module, the class or the object, and the variable's name there.
    first
        Its value when it was found.
    """

    def __init__(self, owner: Any, name: str) -> None:
        self.owner, self.name = owner, name
        self.first = vars(owner).get(name, MISSING)

    def get(self) -> object:
        """Return the value. A module that was imported does not count, nor does a function of taskgraph."""
        value = vars(self.owner).get(self.name, MISSING)
        is_ours = callable(value) and str(getattr(value, "__module__", "")).startswith(_REPLACEMENTS)
        return self.first if is_ours or is_found_by_name(value) else value

    def set(self, value: object) -> None:
        """Assign or delete the variable, without the hooks of its owner."""
        if isinstance(self.owner, type) and value is MISSING:
            type.__delattr__(self.owner, self.name)
        elif isinstance(self.owner, type):
            type.__setattr__(self.owner, self.name, value)
        elif value is MISSING:
            del vars(self.owner)[self.name]
        else:
            vars(self.owner)[self.name] = value

    def seen(self) -> Seen | None:
        """Return what tells quickly whether the variable has changed."""
        return None if isinstance(self.owner, threading.local | dict) else Seen(self.owner, name=self.name)


class Option:
    """A variable that only functions can read and assign.

    It may have another value in each thread. That works too, because a task saves and restores it in its own thread.
    """

    def __init__(self, read: Callable[[], object], assign: Callable[[Any], object]) -> None:
        self._read, self.set = read, assign
        self.first = read()

    def get(self) -> object:
        """Return the value. If it equals the first one, return that object."""
        value = self._read()
        return self.first if _is_equal(value, self.first) else value

    def seen(self) -> None:
        """Only a call tells whether the variable has changed."""


def guessed(owner: object, name: str) -> Option | None:
    """Return the option of a compiled function ``set...``, if there is a ``get...`` that returns a number or text."""
    if not name.lstrip("_").startswith("set"):
        return None
    try:
        found = Option(getattr(owner, name.replace("set", "get", 1)), getattr(owner, name))
    except Exception:  # there is none, or it needs arguments
        return None
    return found if isinstance(found.first, int | float | str) else None


def _is_equal(one: Any, other: Any) -> bool:
    try:
        return one is other or (type(one) is type(other) and bool(one == other))
    except (ValueError, RuntimeError):  # of arrays and tensors
        return False


class _Variable(Kind):
    """An `Attribute` or an `Option`. Its name is in its path."""

    levels = 1
    has_names = True

    def content(self, value: Any) -> Any:
        found = value.get()
        return {} if found is MISSING else {"": found}

    def fill(self, value: Any, content: Mapping[str, object]) -> None:
        if value.get() is not content.get("", MISSING):
            value.set(content.get("", MISSING))

    def items(self, value: Any) -> object:
        return value.seen()


class AnyAttributes:
    """The public variables of a module or class that ``setattr(owner, text, value)`` may mean: new ones, and data."""

    def __init__(self, owner: Any) -> None:
        self.owner = owner
        self.others = {name for name, one in vars(owner).items() if not isinstance(one, int | float | str | None)}


class _AnyAttributes(Kind):
    levels = 1
    has_names = True

    def content(self, value: Any) -> Any:
        names = vars(value.owner)
        public = sorted(name for name in names.keys() - value.others if name[:1] != "_")
        return {name: names[name] for name in public if not is_found_by_name(names[name])}

    def fill(self, value: Any, content: Mapping[str, object]) -> None:
        for name in self.content(value) | content:
            if vars(value.owner).get(name, MISSING) is not content.get(name, MISSING):
                Attribute(value.owner, name).set(content.get(name, MISSING))

    def items(self, value: Any) -> object:
        return value.owner


KINDS: dict[type, Kind] = {Attribute: _Variable(), Option: _Variable(), AnyAttributes: _AnyAttributes()}


def warn_of_shared(what: str) -> None:
    """Tell the user that a variable stays with the process."""
    log.warning(
        "%s cannot be copied. The tasks of a process share it, and a failure does not restore it: the result must not "
        "depend on what the function changes there, unless you save it with tg.register_global",
        what,
    )
