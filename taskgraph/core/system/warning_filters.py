"""Carry the filters of `warnings` to another interpreter.

Categories travel by name. Unpickling them would import every library that has added a filter, and would fail for the
classes of the script.
"""

from __future__ import annotations

import builtins
import re
import warnings
from collections.abc import Iterable
from typing import Any, TypeAlias, cast

_Pattern: TypeAlias = tuple[str, int] | str | None
Filter: TypeAlias = tuple[str, _Pattern, tuple[str, str], _Pattern, int]
"""An entry of ``warnings.filters`` as plain data."""


class _ByName(type):
    """The type of a category that stands for any class with its module and name."""

    def __subclasscheck__(cls, other: type) -> bool:
        return _name_of(cls) in map(_name_of, other.__mro__)


def current_filters() -> list[Filter]:
    """Return the filters of this process, in a form that JSON can hold."""
    return [
        (action, _plain(message), _name_of(category), _plain(module), line)
        for action, message, categories, module, line in warnings.filters
        for category in (categories if isinstance(categories, tuple) else [categories])
    ]


def set_filters(filters: Iterable[Filter]) -> None:
    """Replace the filters of this process."""
    warnings.resetwarnings()
    cast("list[Any]", warnings.filters).extend(
        (action, _compiled(message), _category(*category), _compiled(module), line)
        for action, message, category, module, line in filters
    )


def _name_of(category: type) -> tuple[str, str]:
    return category.__module__, category.__name__


def _category(module: str, name: str) -> Any:
    if module == "builtins" and hasattr(builtins, name):
        return getattr(builtins, name)
    return _ByName(name, (Warning,), {"__module__": module})


def _plain(pattern: re.Pattern[str] | str | None) -> _Pattern:
    return (pattern.pattern, pattern.flags) if isinstance(pattern, re.Pattern) else pattern


def _compiled(pattern: _Pattern) -> re.Pattern[str] | str | None:
    return pattern if pattern is None or isinstance(pattern, str) else re.compile(*pattern)
