"""Temporarily report every access to some attributes of an object.

Each watched name is replaced by a descriptor in the class, which leaves the values where they are, in the object's
`__dict__` or slots. So the object keeps its type, other attributes cost nothing, and nothing remains afterwards. A
trace function would slow down all code, and would displace a debugger.
"""

from __future__ import annotations

import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import suppress
from types import FrameType, MemberDescriptorType
from typing import Any

OnAccess = Callable[[str, "FrameType | None"], None]
"""A callback that gets the name of an attribute, and the frame that reads it, or None for an assignment or deletion."""

_MISSING = object()

_lock = threading.Lock()  # `taskgraph.testing.run` runs ranks as threads, whose tasks share their classes
_users: Counter[tuple[type, str]] = Counter()
_callbacks: dict[int, OnAccess] = {}


class _Spy:
    """The descriptor that replaces a watched attribute. `default` is what the class had under that name."""

    def __init__(self, cls: type, name: str) -> None:
        self._cls, self._name = cls, name
        self.default = vars(cls).get(name, _MISSING)
        self._slot = slot if isinstance(slot := _of_class(cls, name), MemberDescriptorType) else None

    def __get__(self, owner: object, cls: type) -> Any:
        if owner is not None:
            self._report(owner, sys._getframe(1))
            if self._slot is not None:
                return self._slot.__get__(owner)
            if self._name in vars(owner):
                return vars(owner)[self._name]
        value = _of_class(cls, self._name)
        if value is _MISSING:
            raise self._missing(owner)
        return value

    def __set__(self, owner: object, value: object) -> None:
        self._report(owner, None)
        if self._slot is not None:
            self._slot.__set__(owner, value)
        else:
            vars(owner)[self._name] = value

    def __delete__(self, owner: object) -> None:
        self._report(owner, None)
        if self._slot is not None:
            self._slot.__delete__(owner)
        elif vars(owner).pop(self._name, _MISSING) is _MISSING:
            raise self._missing(owner)

    def _report(self, owner: object, frame: FrameType | None) -> None:
        callback = _callbacks.get(id(owner))
        if callback is not None:
            callback(self._name, frame)

    def _missing(self, owner: object) -> AttributeError:
        message = f"{self._cls.__name__!r} object has no attribute {self._name!r}"
        return AttributeError(message, name=self._name, obj=owner)


def _of_class(cls: type, name: str) -> Any:
    """Return what a class or its bases have under a name, as if nothing were watched."""
    for base in cls.__mro__:
        value = vars(base).get(name, _MISSING)
        if isinstance(value, _Spy):
            value = value.default
        if value is not _MISSING:
            return value
    return _MISSING


def attributes_of_task(task: object) -> dict[str, Any]:
    """Return the attributes of an object, including those in slots, without triggering a watch."""
    attributes = dict(vars(task))
    for cls in type(task).__mro__:
        for name in vars(cls) if vars(cls).get("__slots__") else ():
            if isinstance(slot := _of_class(cls, name), MemberDescriptorType):
                with suppress(AttributeError):  # it is empty
                    attributes[name] = slot.__get__(task)
    return attributes


def can_watch(cls: type, name: str) -> bool:
    """Return False if a class has a property or a method of this name."""
    value = _of_class(cls, name)
    return isinstance(value, MemberDescriptorType) or not hasattr(type(value), "__get__")


class AttributeWatch:
    """Calls `on_access` for some attributes of an object, until `close`. Properties are not watched.

    A second watch on the same object takes the place of the first until it is closed.
    """

    def __init__(self, owner: object, names: Iterable[str], on_access: OnAccess) -> None:
        self._owner, self._cls = owner, type(owner)
        self._names: set[str] = set()
        self._outer, _callbacks[id(owner)] = _callbacks.get(id(owner)), on_access
        for name in names:
            self.add(name)

    def add(self, name: str) -> None:
        """Watch one more attribute."""
        with _lock:
            if name not in self._names and can_watch(self._cls, name):
                self._names.add(name)
                if not _users[self._cls, name]:
                    setattr(self._cls, name, _Spy(self._cls, name))
                _users[self._cls, name] += 1

    def close(self) -> None:
        """Stop watching, and leave the class as it was."""
        _callbacks.pop(id(self._owner), None)
        if self._outer is not None:
            _callbacks[id(self._owner)] = self._outer
        for name in list(self._names):
            self.drop(name)

    def drop(self, name: str) -> None:
        """Stop watching one attribute."""
        with _lock:
            if name in self._names:
                self._names.remove(name)
                _users[self._cls, name] -= 1
                if not _users[self._cls, name]:
                    del _users[self._cls, name]
                    self._remove(name)

    def _remove(self, name: str) -> None:
        spy = vars(self._cls).get(name)
        if not isinstance(spy, _Spy):  # the program has assigned the attribute of the class meanwhile
            return
        if spy.default is _MISSING:
            delattr(self._cls, name)
        else:
            setattr(self._cls, name, spy.default)
