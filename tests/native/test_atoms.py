"""Checksums of containers of numbers and text."""

from __future__ import annotations

import pickle
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph._native.state.objects import checksum_of_atoms, integers_above

ATOMS = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text() | st.binary(),
    lambda inner: st.lists(inner, max_size=4).map(tuple),
)
CONTAINERS = st.lists(ATOMS) | st.dictionaries(ATOMS, ATOMS) | st.sets(ATOMS) | st.lists(ATOMS).map(tuple)


@given(CONTAINERS)
def test_a_copy_has_the_same_checksum(container: Any) -> None:
    assert checksum_of_atoms(container)
    assert checksum_of_atoms(pickle.loads(pickle.dumps(container))) == checksum_of_atoms(container)


@given(st.lists(ATOMS, min_size=1), ATOMS, st.data())
def test_another_item_gives_another_checksum(items: list[Any], other: Any, data: st.DataObject) -> None:
    at = data.draw(st.integers(0, len(items) - 1))
    changed = [*items[:at], other, *items[at + 1 :]]
    assert (checksum_of_atoms(changed) == checksum_of_atoms(items)) == (repr(changed) == repr(items))


@pytest.mark.parametrize(
    "item", [[], float("nan"), object(), int, ((1, (2, [])),), b"x" * 5000, 1j], ids=lambda item: type(item).__name__
)
def test_other_items_have_none(item: object) -> None:
    assert checksum_of_atoms([1, item]) == checksum_of_atoms({1: item}) == checksum_of_atoms((item,)) == 0


def test_integers_are_found_by_their_size() -> None:
    assert integers_above([1, 10**12, "x", 10**30, True], 10**9) == [10**12]
