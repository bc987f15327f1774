"""Describe a class by what its source says, without what one version of Python or another adds to it."""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum
from functools import cached_property
from types import FunctionType, UnionType
from typing import Any, Union, get_args, get_origin

from taskgraph.core.system.origin import is_of_program

_ADDED = frozenset({
    "__dict__", "__weakref__", "_abc_impl", "__slotnames__", "__firstlineno__", "__static_attributes__",
    "__annotations__", "__annotate__", "__annotate_func__", "__annotations_cache__", "__orig_bases__",
    "__classdictcell__",
    "__type_params__", "__protocol_attrs__", "__non_callable_proto_members__", "__callable_proto_members_only__",
})  # fmt: skip
_HELPERS = "__replace__", "__subclasshook__"
_OF_FIELD = "name", "default", "default_factory", "init", "repr", "hash", "compare", "kw_only"


def written_attributes(cls: type) -> dict[str, Any]:
    """Return the attributes of a class that it has in every version of Python."""
    own = {name: one for name, one in vars(cls).items() if name not in _ADDED}
    is_enum = issubclass(cls, Enum)
    added = [name for name in own if name in _HELPERS or (is_enum and name[0] == name[-1] == "_")]
    added += getattr(cls, "_member_map_", ()) if is_enum else ()
    return {name: one for name, one in own.items() if name not in added or (name[0] == "_" and _is_written(one))}


def content_of_class(cls: type[Any]) -> list[tuple[str, object]]:
    """Return what decides how a class behaves. The methods that Python generates for it follow from its fields."""
    content = written_attributes(cls)
    content["__doc__"] = cls.__doc__ and inspect.cleandoc(str(cls.__doc__))
    with suppress(Exception):  # Python 3.14 evaluates them only now, and they may name what only a type checker imports
        content["__annotations__"] = plain_annotations(_annotations(cls))
    if issubclass(cls, Enum):
        content["__members__"] = [(name, one.value) for name, one in cls.__members__.items()]
    if "__dataclass_fields__" in content:
        fields = content["__dataclass_fields__"].values()
        content["__dataclass_fields__"] = [[_plain(getattr(one, name)) for name in _OF_FIELD] for one in fields]
        content["__dataclass_params__"] = None  # they show in the names of its methods
    if "__dataclass_fields__" in content or "_field_defaults" in content:
        content |= {name: "generated" for name, one in content.items() if _function_in(one) and not _is_written(one)}
        content |= dict.fromkeys(content.get("_fields", ()))
        content["__doc__"] = None if str(cls.__doc__).startswith(f"{cls.__name__}(") else content["__doc__"]
    return [
        (name, ["cached", one.func] if type(one) is cached_property else one) for name, one in sorted(content.items())
    ]


def _annotations(cls: type) -> Any:
    """Return the annotations of a class. Unlike `inspect`, this adds no attribute to it."""
    own = vars(cls)
    annotate: Any = own.get("__annotate_func__") or (lambda form: {})
    return own.get("__annotations__") or own.get("__annotations_cache__") or annotate(1)


def plain_annotations(annotations: Mapping[str, object]) -> dict[str, object]:
    """Return annotations without the objects of `typing`, which each version of Python builds in its own way."""
    return {name: _annotation(one) for name, one in annotations.items()}


def _annotation(value: object) -> object:
    if (origin := get_origin(value)) is None:
        return getattr(value, "__forward_arg__", value)
    return [None if origin in (Union, UnionType) else origin, *map(_annotation, get_args(value))]


def _plain(value: object) -> object:
    return () if value is dataclasses.MISSING else [value]


def _function_in(value: Any) -> FunctionType | None:
    function = value.__func__ if isinstance(value, classmethod | staticmethod) else value
    return inspect.unwrap(function) if type(function) is FunctionType else None


def _is_written(value: object) -> bool:
    """Return whether a value is a method that Python has not added to a class."""
    function = _function_in(value)
    if function is None or not hasattr(function, "__code__"):
        return function is not None
    module = str(function.__globals__.get("__name__"))
    is_of_python = module in ("collections", "dataclasses", "enum", "typing") or module.startswith("namedtuple_")
    return not (is_of_python and not is_of_program(module)) and "__create_fn__" not in function.__code__.co_qualname
