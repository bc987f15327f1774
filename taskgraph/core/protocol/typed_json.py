"""Serialize dataclasses as JSON, and validate and rebuild them from the type hints of their fields.

A reader skips unknown fields, and gives missing fields their defaults. A field can therefore be added without a new
format version, provided that it has a default.

msgspec does nearly the same, but would change what is stored: it writes infinity as ``null``, and rejects the
surrogates with which Python represents file names that are not valid UTF-8.
"""

from __future__ import annotations

import json
import math
import types
from collections.abc import Callable, Mapping
from dataclasses import fields, is_dataclass
from functools import cache
from typing import Any, Literal, TypeVar, Union, get_args, get_origin, get_type_hints

T = TypeVar("T")

_LARGEST = 2**63


def fields_of(value: Any) -> dict[str, Any]:
    """Return the fields of a data class, by name."""
    found = {field.name: getattr(value, field.name) for field in fields(value)}
    return {name: sorted(one) if type(one) is frozenset else one for name, one in found.items()}


def dumps(value: object, fields_of: Callable[[Any], dict[str, Any]] = fields_of) -> bytes:
    """Return the JSON of a value that may contain data classes."""
    return json.dumps(value, default=fields_of, separators=(",", ":")).encode()


def loads(kind: type[T], content: bytes | str) -> T:
    """Parse the JSON `content` into a value of type `kind`.

    Raises
    ------
    ValueError
        The content is not valid JSON, or a value in it does not have the type of its field.
    """
    try:
        return convert(kind, json.loads(content))
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{content[:80]!r} is not a valid {kind.__name__}: {error}") from None


def convert(kind: type[T], value: object, *, is_bounded: bool = False) -> T:
    """Convert a result of `json.loads` to the type `kind`.

    With `is_bounded`, numbers must be finite and fit into 64 bits.
    """
    converted: T = _reader(kind, is_bounded)(value)  # type: ignore[arg-type]
    return converted


@cache
def _reader(kind: Any, is_bounded: bool) -> Callable[[Any], Any]:
    """Return a function that validates a parsed JSON value, and converts it to the type `kind`."""
    origin, arguments = get_origin(kind), get_args(kind)
    if kind is Any:
        return lambda value: value
    if is_dataclass(kind):
        readers = {name: _reader(hint, is_bounded) for name, hint in get_type_hints(kind).items()}
        return lambda value: _make(kind, readers, _checked(value, type(value) is dict, "an object"))
    if origin is Literal:
        return lambda value: _checked(value, value in arguments, f"one of {', '.join(arguments)}")
    if origin in (types.UnionType, Union):  # only `X | None` is supported
        return lambda value: None if value is None else _reader(arguments[0], is_bounded)(value)
    if origin is Mapping:  # the keys must be strings
        item = _reader(arguments[1], is_bounded)
        return lambda value: {key: item(one) for key, one in _checked(value, type(value) is dict, "an object").items()}
    if origin in (list, frozenset) or (origin is tuple and arguments[-1] is Ellipsis):
        return lambda value: origin(map(_reader(arguments[0], is_bounded), _list(value)))
    if origin is tuple:
        return lambda value: tuple(_items(arguments, value, is_bounded))
    if issubclass(kind, tuple):  # a NamedTuple
        hints = tuple(get_type_hints(kind).values())
        return lambda value: kind(*_items(hints, value, is_bounded))
    if kind in (int, float):
        return lambda value: kind(_checked(value, _is_number(value, kind, is_bounded), "a number"))
    return lambda value: _checked(value, type(value) is kind, f"a {kind.__name__}")


def _items(kinds: tuple[Any, ...], value: Any, is_bounded: bool) -> list[Any]:
    return [_reader(kind, is_bounded)(item) for kind, item in zip(kinds, _list(value), strict=True)]


def _list(value: Any) -> Any:
    return _checked(value, type(value) is list, "a list")


def _is_number(value: Any, kind: type, is_bounded: bool) -> bool:
    if not is_bounded:
        return isinstance(value, (int, kind))
    return type(value) in (int, kind) and abs(value) < _LARGEST and math.isfinite(value)


def _checked(value: Any, is_right: bool, wanted: str) -> Any:
    if not is_right:
        raise ValueError(f"{value!r:.40} is not {wanted}")
    return value


def _make(kind: Any, readers: dict[str, Callable[[Any], Any]], found: dict[str, Any]) -> Any:
    try:
        return kind(**{name: readers[name](value) for name, value in found.items() if name in readers})
    except TypeError as error:  # a field without a default is missing
        raise ValueError(str(error)) from None
