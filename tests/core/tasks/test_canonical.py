"""The walk that tells values apart: equal ones have one digest, whatever they pickle to."""

from __future__ import annotations

import pickle

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.tasks.canonical import digest, leaves
from taskgraph.errors import UsageError

keys = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | st.text() | st.binary()
plain = st.recursive(
    keys | st.complex_numbers(allow_nan=False),
    lambda inner: st.lists(inner) | st.tuples(inner, inner) | st.sets(keys) | st.dictionaries(keys, inner),
    max_leaves=20,
)


def exact(value):
    """Return a value that is equal for two values if and only if they are so with their types: 1 is not 1.0."""
    match value:
        case list() | tuple():
            return type(value).__name__, [exact(one) for one in value]
        case set():
            return "set", {exact(one) for one in value}
        case dict():
            return "dict", {exact(key): exact(one) for key, one in value.items()}
        case _:
            return type(value).__name__, repr(value)


@given(plain, plain)
def test_values_have_the_same_digest_if_and_only_if_they_are_equal(one, other):
    assert (digest(one) == digest(other)) == (exact(one) == exact(other))


@given(plain)
def test_what_was_pickled_has_the_digest_that_it_had(value):
    assert digest(pickle.loads(pickle.dumps(value))) == digest(value)


WORD = "".join(["a", "b"])


@pytest.mark.parametrize(
    ("one", "other"),
    [
        ({"a": 1, "b": 2}, {"b": 2, "a": 1}),
        ([WORD, WORD], ["".join(["a", "b"]), WORD]),
        ({1, 9, 17, 25}, {25, 17, 9, 1}),
        ({"n": np.int64(3), "x": np.float32(0.5)}, {"n": 3, "x": 0.5}),
        (np.arange(6).reshape(2, 3), np.asfortranarray(np.arange(6).reshape(2, 3))),
        (np.array(["a", None], dtype=object), np.array(["a", None], dtype=object)),
        (np.ma.array([1, 2], mask=[0, 1]), np.ma.array([1, 3], mask=[0, 1])),
    ],
)
def test_equal_values_that_pickle_differently_have_one_digest(one, other):
    assert digest(one) == digest(other)


@pytest.mark.parametrize(
    ("one", "other"),
    [
        (np.zeros(2), np.zeros((2, 1))),
        (np.zeros(2), np.zeros(2, dtype=np.int64)),
        (np.zeros(2), -np.zeros(2)),
        (np.array([1, 2], dtype="M8[s]"), np.array([1, 2], dtype="M8[ms]")),
        ([1, [2]], [1, 2]),
        ([["a"], "b"], [["a", "b"]]),
        ({"a": {}}, {"a": []}),
        ("dict of 0", {}),
        ([1, 2], (1, 2)),
        (b"a", "a"),
    ],
)
def test_values_that_differ_have_other_digests(one, other):
    assert digest(one) != digest(other)


def test_padding_between_fields_has_no_part_in_it():
    dtype = np.dtype([("a", "i1"), ("b", "f8")], align=True)
    some = [np.frombuffer(bytes([fill]) * 32, dtype=dtype).copy() for fill in (0, 255)]
    for one in some:
        one["a"], one["b"] = 1, 2.5
    assert digest(some[0]) == digest(some[1])


def test_each_leaf_is_named_by_the_way_to_it():
    value = {"mesh": [(4, 5), {"dx": 0.5}], 3: None}
    assert [
        (path, leaf) for path, leaf in leaves(value, "inputs") if not str(leaf).startswith(("dict", "list", "tup"))
    ] == [
        ("inputs['mesh'][0][0]", 4),
        ("inputs['mesh'][0][1]", 5),
        ("inputs['mesh'][1]['dx']", 0.5),
        ("inputs[3]", None),
    ]


def test_a_value_that_contains_itself_has_an_end():
    one, other = [1], [1]
    one.append(one)
    other.append(other)
    assert digest(one) == digest(other)


def test_what_is_not_plain_is_named():
    with pytest.raises(UsageError, match=r"^inputs\['deck'\]\[1\] is of type object: use strings"):
        digest({"deck": [1, object()]}, "inputs")
