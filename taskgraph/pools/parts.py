"""Pickle a call in parts that arrive as one joint copy.

A map pickles its function and its large arguments once, apart from the small arguments. An object that two parts share
belongs to the earlier one, and the later one refers to it by its number in that pickle's memo.
"""

from __future__ import annotations

import datetime
import enum
import numbers
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import field
from functools import lru_cache
from pathlib import PurePath
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np

from taskgraph.core.system.origin import is_of_program
from taskgraph.data_classes import dataclass
from taskgraph.pools.messages import Traits, Variable
from taskgraph.pools.pickling import CallContents, CallPickler, is_importable

_WITHOUT_IDENTITY = (
    *(str, bytes, tuple, frozenset, range, slice, numbers.Number, enum.Enum, re.Pattern, PurePath),
    *(datetime.date, datetime.timedelta, datetime.tzinfo, CodeType, ModuleType, np.dtype, np.generic, np.ufunc),
)
"""It makes no difference whether two parts share such an object. What a tuple contains is judged by itself."""

Memo = dict[int, tuple[int, Any]]
"""The number of an object within a pickle and the object itself, by its id."""


@dataclass(eq=False, slots=True)
class CallPart:
    """One pickle of a call.

    Attributes
    ----------
    objects
        The objects in it that another part must not copy again.
    places
        Their numbers in the pickle behind the digest. Unlike those in `objects`, they are the same in every process.
    assigns_globals
        Whether any of its functions assigns a global variable.
    read, words
        See `KeyPickler`.
    """

    value: Any
    pickled: bytes | int
    digest: bytes = b""
    traits: Traits = frozenset()
    blobs: dict[int, Any] = field(default_factory=dict)
    contents: CallContents | None = None
    objects: Memo = field(default_factory=dict)
    places: dict[int, int] = field(default_factory=dict)
    assigns_globals: bool = False
    read: Mapping[Variable, object] = field(default_factory=dict)
    words: Collection[str] = ()


def objects_in(pickler: CallPickler) -> Memo:
    """Return the objects with an identity that a pickler has copied."""
    return {key: entry for key, entry in pickler.memo.copy().items() if has_identity(entry[1])}


def own_attributes(value: object) -> dict[str, Any]:
    """Return the attributes of an object, unless a library defines it, which may keep caches there."""
    is_own = type(value) is SimpleNamespace or is_of_program(type(value).__module__)
    return getattr(value, "__dict__", {}) if is_own else {}


def has_identity(value: Any) -> bool:
    """Return whether a program could tell a copy of an object from the object itself."""
    if issubclass(type(value), _WITHOUT_IDENTITY):
        return False
    is_named = callable(value) and isinstance(getattr(value, "__qualname__", None), str)
    return not (is_named and hasattr(value, "__module__") and is_importable(value))


def links_of(part: CallPart, earlier: Iterable[CallPart]) -> dict[int, tuple[int, int]]:
    """Return the objects that a part shares with earlier ones: by id, the index of the owner and their number there."""
    return {
        key: (index, owner.objects[key][0])
        for index, owner in enumerate(earlier)
        for key in owner.objects.keys() & part.objects.keys()
    }


@lru_cache(256)
def _attributes_of_module_class(cls: type) -> frozenset[int]:
    return frozenset(id(value) for base in cls.__mro__ if is_importable(base) for value in vars(base).values())


def shared_data(part: CallPart, ids: Iterable[int], reached_from: Callable[[list[Any]], Iterable[int]]) -> set[int]:
    """Return those ids of a part's shared objects that are data, and do not merely make up a function or a class."""
    # The pickles of any two data frames share a list of their class, for example.
    classes: set[type] = {type(one) for _, one in part.objects.values()}
    of_classes = map(_attributes_of_module_class, classes)
    shared = {key: part.objects[key][1] for key in set(ids).difference(*of_classes)}
    definitions = [one for one in shared.values() if isinstance(one, FunctionType | type)]
    if not definitions:
        return set(shared)
    variables = {
        id(value)
        for function in definitions
        if isinstance(function, FunctionType)
        for name in function.__code__.co_names
        if not callable(value := function.__globals__.get(name))
    }
    return (shared.keys() - reached_from(definitions)) | (shared.keys() & variables)
