"""A data class comes back from JSON with its types, and other JSON is refused."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from taskgraph.core.protocol.typed_json import convert, dumps, loads


class Point(NamedTuple):
    x: int
    y: float


@dataclass(frozen=True)
class Shape:
    name: str
    corners: tuple[Point, ...] = ()
    centre: Point | None = None
    ranks: list[int] = field(default_factory=list)
    notes: Mapping[str, Any] = field(default_factory=dict)


POINTS = st.builds(Point, st.integers(), st.floats(allow_nan=False))
NAMES = st.binary().map(lambda name: name.decode(errors="surrogateescape"))
SHAPES = st.builds(Shape, NAMES, st.lists(POINTS).map(tuple), st.none() | POINTS, st.lists(st.integers()))


@settings(max_examples=50, deadline=None)
@given(SHAPES)
def test_a_value_is_read_as_it_was_written(shape):
    assert repr(loads(Shape, dumps(shape))) == repr(shape)


def test_an_unknown_field_is_skipped_and_a_missing_one_has_its_default():
    assert loads(Shape, '{"name": "a", "colour": 1, "notes": {"k": [1]}}') == Shape("a", notes={"k": [1]})


@pytest.mark.parametrize(
    "text", ["", "[]", "{}", '{"name": 1}', '{"name": "a", "centre": [1]}', pytest.param("[" * 100_000, id="deep")]
)
def test_other_text_is_refused_with_the_name_of_the_type(text):
    with pytest.raises(ValueError, match="is not a valid Shape"):
        loads(Shape, text)


def test_a_bounded_reader_refuses_infinity():
    with pytest.raises(ValueError, match="inf is not a number"):
        convert(Point, [1, math.inf], is_bounded=True)
