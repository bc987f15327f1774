"""Copy what looks into a dictionary: its keys, values and items, and iterators over these.

Pickle would copy the items as they are now, and the copy would miss what the loop changes later.
"""

from __future__ import annotations

import functools
import gc
import types
from collections import OrderedDict
from typing import Any

_VIEWS: dict[type, Any] = {
    type(make(kind())): make for kind in (dict, OrderedDict) for make in (kind.keys, kind.values, kind.items)
} | {types.MappingProxyType: types.MappingProxyType}
"""For each type of view the function that makes it."""

_VALUES: tuple[type, ...] = (type(iter({}.values())), type(reversed({}.values())))
_ITEMS: tuple[type, ...] = (type(iter({}.items())), type(reversed({}.items())))


def reduce_dict_view(value: Any) -> tuple[Any, ...] | None:
    """Return how to make a view of a dictionary again, or an iterator over one. None: it is something else."""
    cls = type(value)
    if cls in _VIEWS:
        return _VIEWS[cls], tuple(gc.get_referents(value))
    if cls not in _VALUES and cls not in _ITEMS:
        return None
    found = [one for one in gc.get_referents(value) if isinstance(one, dict)]
    if not found:  # it has ended
        return None
    left = len(value.__reduce__()[1][0])
    keys = list(reversed(found[0])) if "reverse" in cls.__name__ else list(found[0])
    keys = keys[len(keys) - left :]
    get = functools.partial(dict.__getitem__, found[0])
    return (zip, (iter(keys), map(get, iter(keys)))) if cls in _ITEMS else (map, (get, iter(keys)))
