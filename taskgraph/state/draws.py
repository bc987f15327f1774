"""Pickle objects without advancing their counters and random generators.

An `itertools.count` cannot be read without drawing from it, so some classes call ``next`` in ``__getstate__``. A job
pickles its objects at times that depend on the clock, and its result must not depend on how often.
"""

from __future__ import annotations

import copyreg
import io
import itertools
import operator
import pickle
import random
import types
from collections.abc import Callable
from typing import Any

import numpy as np

from taskgraph._native.state.objects import PerType
from taskgraph.state.attributes import attributes_of
from taskgraph.state.iterators import ITERATOR
from taskgraph.state.kind import Kind
from taskgraph.state.random_state import GENERATOR, PYTHON_GENERATOR, STATEFUL_GENERATOR

STREAMS: dict[type, Kind] = {
    itertools.count: ITERATOR,
    random.Random: PYTHON_GENERATOR,
    np.random.RandomState: STATEFUL_GENERATOR,
    np.random.Generator: GENERATOR,
}
"""The types of the objects that a draw advances, with their kinds."""


@PerType
def takes_part_in_saving(cls: type) -> bool:
    """Return whether pickle calls methods of a class, written in Python, to save one of its objects."""
    methods = (getattr(cls, name, None) for name in ("__getstate__", "__reduce__", "__reduce_ex__"))
    is_asked = cls not in copyreg.dispatch_table and not issubclass(cls, type)
    return is_asked and any(isinstance(method, types.FunctionType) for method in methods)


def reduce_without_draws(value: Any, protocol: int) -> Any:
    """Return ``value.__reduce_ex__(protocol)``, and rewind the streams among the attributes of the object."""
    before = attributes_of(value) if takes_part_in_saving(type(value)) else {}
    positions = [(kind, one, kind.content(one)) for one in before.values() if (kind := STREAMS.get(type(one)))]
    try:
        return value.__reduce_ex__(protocol)
    finally:
        # An object that assigns an attribute may keep what it has drawn for later, and would then use it twice.
        if positions and all(map(operator.is_, before.values(), attributes_of(value).values())):
            for kind, stream, position in positions:
                kind.fill(stream, position)


class RewindingPickler(pickle.Pickler):
    """Writes the same bytes as `pickle.Pickler`, and undoes the draws."""

    def __init__(self, file: Any, protocol: int, buffer_callback: Callable[[Any], object] | None = None) -> None:
        super().__init__(file, protocol, buffer_callback=buffer_callback)
        self._protocol = protocol

    def reducer_override(self, value: Any) -> Any:
        """Return how to make an object again, or ``NotImplemented``."""
        return reduce_without_draws(value, self._protocol) if takes_part_in_saving(type(value)) else NotImplemented


def plain_pickle(value: object, buffer_callback: Callable[[Any], object] | None = None) -> bytes:
    """Return what `pickle.dumps` does with protocol 5, and undo the draws."""
    stream = io.BytesIO()
    RewindingPickler(stream, 5, buffer_callback).dump(value)
    return stream.getvalue()
