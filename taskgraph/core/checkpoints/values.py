"""The values of a loop in a checkpoint, under their paths. Any program can read them: nothing is unpickled.

The first part of a loop's state is its `Summary`, in JSON. It names the part with the *table*, a JSON object with a
node for each variable:

=========================================== ===========================================================================
``null``, ``true``, ``1``, ``0.5``, ``"a"`` the value itself
``{"complex": [1, 2]}``                     a complex number
``{"list": [node, ...]}``                   a list; ``"tuple"`` and ``"set"`` likewise
``{"dict": [[key, node], ...]}``            a dictionary; a key is a node too
``{"object": [[name, node], ...]}``         the attributes of an object, whose ``"type"`` is a text
``{"array": 3, "offset": 0, ...}``          an array within one of `Summary.parts`, with ``"dtype"``, ``"shape"`` and
                                            ``"strides"``. ``"type"`` says what it was: ``"array"``, ``"tensor"`` (whose
                                            dtype is ``"element"``), ``"scalar"``, ``"list"`` or ``"bytes"``
``{"array": 3, ..., "subclass": "a ..."}``  the numbers of a subclass of `numpy.ndarray`, and what they lack
``{"array": 3, ..., "whole": {...}}``       a shard of an array with this ``"shape"``: its ``"indices"`` in each
                                            dimension, and the ``"tasks"`` that have the others, under ``"path"``
``{"rows": 50, "array": 3, ...}``           only within a list, in place of so many items, whose numbers lie at
                                            ``"offset"`` in that part. `unpacked_rows` takes ``"keys"``, ``"codes"``
``{"same": "model.w"}``                     the object that has this path
``{"absent": "why", "type": "KDTree"}``     a value that only the program can read, or that is not stored
=========================================== ===========================================================================
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeAlias

import numpy as np

from taskgraph.errors import CheckpointDamaged
from taskgraph.texts import shown

Node: TypeAlias = Any

SEQUENCES: Mapping[str, type] = {"list": list, "tuple": tuple, "set": set}
MASKED = "numpy.ma.MaskedArray"
"""The type of the object that stands for a masked array. Its attributes are the arguments of that class."""
CUT_OFF = "it is stored only as a pickle, because its variable has too many values"
"""Why a value is absent for which the table had no room."""


def form_of(node: Node) -> str:
    """Return the key that says what a node is, or ``"plain"``."""
    return next(iter(node)) if isinstance(node, dict) else "plain"


def children(node: Node) -> Iterator[tuple[str, Node]]:
    """Yield the nodes within one, each with its addition to the path."""
    match form := form_of(node):
        case "list" | "tuple":
            yield from ((f"[{at}]", one) for at, one in enumerate(node[form]))
        case "dict":
            yield from ((label_of(key, at), one) for at, (key, one) in enumerate(node[form]))
        case "object":
            yield from ((f".{name}", one) for name, one in node[form])


def label_of(key: object, at: int) -> str:
    """Return what the item of a dictionary adds to its path, given its key and its position."""
    return f"[{key!r}]" if isinstance(key, str | int | float | None) else f"[#{at}]"


def leaves(path: str, node: Node) -> Iterator[tuple[str, Node]]:
    """Yield the nodes below one that contain no others, each with its path. A short list of plain values is one."""
    inner = list(children(node))
    if not inner or (form_of(node) in SEQUENCES and all(form_of(one) == "plain" for _, one in inner)):
        yield path, node
        return
    for label, one in inner:
        yield from leaves(path + label, one)


def unpacked_rows(keys: Sequence[str] | None, codes: str, data: Any) -> list[Any]:
    """Return the items of a stretch (`taskgraph._native.state.rows`), which `struct` reads from `data` by `codes`.

    They are dictionaries if there are `keys`, tuples if these are empty, and bare numbers for None.
    """
    rows = struct.iter_unpack(f"<{codes}", data)
    if keys is None:
        return [number for (number,) in rows]
    return [dict(zip(keys, row, strict=True)) for row in rows] if keys else list(rows)


def is_cut_off(node: Node) -> bool:
    """Return whether a value is absent for lack of room. In a table of an earlier release, only its type shows that."""
    return form_of(node) == "absent" and (node["absent"] == CUT_OFF or node["type"] in ("list", "tuple", "dict"))


def dtype_of(described: Any) -> np.dtype[Any]:
    """Return the dtype that `numpy.lib.format.dtype_to_descr` has described, after a round trip through JSON.

    Raises
    ------
    CheckpointDamaged
        It is no dtype, or its elements refer to objects.
    """
    try:
        dtype: np.dtype[Any] = np.lib.format.descr_to_dtype(_with_tuples(described))
    except (TypeError, ValueError) as error:
        raise CheckpointDamaged(f"{described!r} is not a dtype") from error
    if dtype.hasobject:
        raise CheckpointDamaged(f"an array of {described!r} would refer to objects")
    return dtype


def _with_tuples(described: Any) -> Any:
    if isinstance(described, str):
        return described
    return [
        (name if isinstance(name, str) else tuple(name), _with_tuples(inner), *map(tuple, shape))
        for name, inner, *shape in described
    ]


def ranges_of(numbers: Sequence[int]) -> list[tuple[int, int, int]]:
    """Return distinct numbers as the arguments of few calls of `range`. `numbers_in` reverses this."""
    found: list[tuple[int, int, int]] = []
    for number in numbers:
        start, stop, step = found[-1] if found else (0, 0, 0)
        if found and stop == start + step:  # the second number of a range gives its step
            step, stop = number - start, number
        if found and number == stop:
            found[-1] = start, number + step, step
        else:
            found.append((number, number + 1, 1))
    return found


def numbers_in(ranges: Iterable[Sequence[int]]) -> list[int]:
    """Return the numbers of some ranges, given by their arguments."""
    return [number for arguments in ranges for number in range(*arguments)]


def bytes_of(node: Node) -> int:
    """Return the size of an array; 0 for any other node."""
    return dtype_of(node["dtype"]).itemsize * math.prod(node["shape"]) if form_of(node) == "array" else 0


def describe(node: Node) -> str:
    """Return a few words about a node that contains no others."""
    match form_of(node):
        case "array":
            whole = f" of {tuple(node['whole']['shape'])}" if "whole" in node else ""
            return f"{node['type']} {node.get('element') or dtype_of(node['dtype'])} {tuple(node['shape'])}{whole}"
        case "same":
            return f"the same as {node['same']}"
        case "absent":
            return f"{node['type']}, {node['absent']}"
        case "object":
            return str(node["type"])
        case "complex":
            return repr(complex(*node["complex"]))
        case "plain":
            text = shown(repr(node))
        case form:
            text = shown(repr(node[form]))
    return text if len(text) <= _LONG else f"{text[: _LONG - 3]}..."


_LONG = 50
