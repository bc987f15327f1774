"""Decide which value an attribute or an item gets if `init` has not given it the same one as in the saved run.

=========================================================  ====================
the value                                                  comes from
=========================================================  ====================
was assigned by an epoch                                   the snapshot
is a text of this process, such as a token or a directory  this run's `init`
is any other, and the program has been edited              this run's `init`
is any other, such as a random number or a clock reading   the snapshot
=========================================================  ====================
"""

from __future__ import annotations

import os
import tempfile
from collections.abc import Mapping
from itertools import repeat
from pathlib import PurePath
from types import BuiltinMethodType, MethodType
from typing import Any

import numpy as np

from taskgraph.core.system.invocation import without_scratch
from taskgraph.state.objects import kinds
from taskgraph.state.objects.views import base_of, offset_of
from taskgraph.state.registry.kind import Kind
from taskgraph.state.watching.roles import VALUES

Named = dict[Any, Any]

_SHORTEST_SETTING = 8
"""A shorter value of an environment variable, such as ``1``, may be part of any text by chance."""


def is_same_value(one: Any, other: Any, met: set[tuple[int, int]] | None = None) -> bool:
    """Return whether two references mean the same: one object, or equal values, tuples, methods or views of it."""
    if one is other or type(one) is not type(other):
        return one is other
    if isinstance(one, tuple):
        if (pair := (id(one), id(other))) in (met := met or set()):  # a difference would have ended the comparison
            return True
        met.add(pair)
        return len(one) == len(other) and all(map(is_same_value, one, other, repeat(met)))
    if type(one) is np.ndarray:
        forms = [(view.shape, view.strides, view.dtype, offset_of(view)) for view in (one, other)]
        return base_of(one) is base_of(other) is not None and forms[0] == forms[1]
    if isinstance(one, float | np.floating):
        return repr(one) == repr(other)  # NaN is the same as itself
    return isinstance(one, (*VALUES, frozenset, MethodType, BuiltinMethodType)) and bool(one == other)


def is_of_process(value: object) -> bool:
    """Return whether a value is a text that comes from this host, its temporary directory or the environment."""
    if not isinstance(value, str | PurePath):
        return False
    text = str(value)
    is_temporary = text.startswith(tempfile.gettempdir() + os.sep) or without_scratch(text) != text
    settings = (os.uname().nodename, *(one for one in os.environ.values() if len(one) >= _SHORTEST_SETTING))
    return is_temporary or any(one in text for one in settings)


def named_in(kind: Kind | None, content: Any) -> Named | None:
    """Return the attributes of an object or the items of a dictionary, given its content. None for other kinds."""
    if kind is kinds.OBJECT and type(content) is dict:
        return content
    return dict(zip(*content[:2], strict=True)) if kind is kinds.DICT else None


def with_named(kind: Kind | None, content: Any, named: Named) -> Any:
    """Return a content with other attributes or items. This reverses `named_in`."""
    return named if kind is kinds.OBJECT else (list(named), list(named.values()), content[2])


def merged(saved: Named, saved_start: Mapping[Any, Any], own_start: Mapping[Any, Any], *, is_edited: bool) -> Named:
    """Return the attributes or items after a restore, given the saved ones and those that both runs began with."""
    found = {}
    for key, value in saved.items():
        if key not in saved_start or not is_same_value(value, saved_start[key]):
            found[key] = value
        elif key in own_start:
            found[key] = own_start[key] if is_edited else value
        elif not is_edited:
            found[key] = value
    added = {key: value for key, value in own_start.items() if key not in saved_start and key not in saved}
    return found | added if is_edited else found
