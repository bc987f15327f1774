"""Pickle instances of the program's own classes *whole*: with all attributes, bypassing their pickling methods.

Such a class may omit attributes from its pickles, for example to keep saved models small. Or pickle may need methods
that the class lacks. So a restore creates a bare instance without running any of the program's code, and fills it in
the same way as an object that existed before the loop.
"""

from __future__ import annotations

import copyreg
import enum
import types
import weakref
from collections.abc import Callable
from typing import Any

from taskgraph._native.state.objects import PerType
from taskgraph.core.system.origin import is_of_program
from taskgraph.state.objects import kinds
from taskgraph.state.registry.adapter import adapter_of
from taskgraph.state.registry.attributes import attributes_of, builtin_type, defines, slots_of
from taskgraph.state.registry.kind import Kind

_KINDS: dict[type, Kind] = {object: kinds.OBJECT, dict: kinds.DICT, list: kinds.SEQUENCE, set: kinds.SET}
_COPYING = (
    "__getstate__", "__setstate__", "__reduce__", "__reduce_ex__", "__getnewargs__", "__getnewargs_ex__", "__new__",
)  # fmt: skip
_METHODS = *_COPYING, "__getattr__"


def reduce_whole(value: Any, is_known: Callable[[object], bool]) -> tuple[Any, ...] | None:
    """Reduce `value` with all its attributes. Return None if pickle's default or the class's own methods should apply.

    Parameters
    ----------
    is_known
        Returns whether an object also exists after a restart, and so does not need to be copied.
    """
    return reduce_by_attributes(value, is_known) if is_kept_whole(value) else None


def is_kept_whole(value: object) -> bool:
    """Return whether instances of the class of `value` are pickled whole, regardless of its pickling methods."""
    known = _kept_whole(type(value))
    if not known:
        known.append(_has_to_be_whole(value))
    return known[0]


def reduce_by_attributes(value: Any, is_known: Callable[[object], bool] = lambda _: False) -> tuple[Any, ...] | None:
    """Reduce an object of any class to its attributes for pickling. Return None if an attribute cannot be copied."""
    cls = type(value)
    if any(_cannot_be_copied(one) for one in attributes_of(value).values() if not is_known(one)):
        return None
    return _bare, (cls,), _KINDS[builtin_type(cls)].content(value), None, None, fill_whole


_kept_whole: PerType[list[bool]] = PerType(lambda cls: [])
"""Caches the result of `is_kept_whole` for each class. The first instance decides, and until then the list is empty."""


def _has_to_be_whole(value: object) -> bool:
    cls = type(value)
    if kinds.consists_of_lists(value):
        return True
    if hasattr(cls, "__getattr__") and _is_copied_by_default(cls):
        return True  # pickle would call `__getattr__` for unset slots, which may change the object
    if _needs_arguments(cls):
        return True
    is_ordinary = is_of_program(cls.__module__) and builtin_type(cls) in _KINDS
    if not is_ordinary or issubclass(cls, enum.Enum) or adapter_of(cls).digest:
        return False
    return (builtin_type(cls) is not object or defines(cls, _METHODS)) and not _is_global_or_unreducible(value)


def _needs_arguments(cls: type) -> bool:
    """Return whether pickle would call a `__new__` without the arguments that it needs."""
    new: object = cls.__new__
    if not isinstance(new, types.FunctionType) or not _is_copied_by_default(cls, but="__new__"):
        return False
    return new.__code__.co_argcount - len(new.__defaults__ or ()) > 1


def _is_copied_by_default(cls: type, but: str = "") -> bool:
    is_plain = all(getattr(cls, name, None) is getattr(object, name, None) for name in _COPYING if name != but)
    return is_plain and builtin_type(cls) is object


@PerType
def is_simple(cls: type) -> bool:
    """Return whether the pickle of an instance has just its class and its `__dict__`."""
    return _is_copied_by_default(cls) and not slots_of(cls) and cls not in copyreg.dispatch_table


def reduce_plain(value: Any) -> tuple[Any, ...] | None:
    """Like `reduce_whole`, but for an object whose class does not customize pickling. Return None for any other."""
    cls = type(value)
    is_plain = _is_copied_by_default(cls) and kinds.kind_of(value) is kinds.OBJECT and cls not in copyreg.dispatch_table
    return (_bare, (cls,), kinds.OBJECT.content(value), None, None, fill_whole) if is_plain else None


def _is_global_or_unreducible(value: object) -> bool:
    """Return whether `value` is pickled as the name of a global variable, or fails to reduce at all."""
    try:
        return isinstance(kinds.reduced(value), str)
    except Exception:  # the pickler will report the error
        return True


def _cannot_be_copied(value: object) -> bool:
    """Return whether an attribute's value is tied to the process, as a lock is.

    If so, the object that has the attribute must be pickled by the methods of its own class.
    """
    if type(value) is weakref.ref or type(value) in weakref.ProxyTypes:
        return False
    if kinds.is_refused_by_pickle(value):
        return True
    return kinds.kind_of(value) in (kinds.LOCK, kinds.AS_IT_IS) and not kinds.can_be_pickled(value)


def _bare(cls: type) -> object:
    return builtin_type(cls).__new__(cls)


def fill_whole(value: object, content: object) -> None:
    """Fill a bare instance, which was created without calling its class, with its saved content."""
    _KINDS[builtin_type(type(value))].fill(value, content)
