"""`protect` takes a large array that nothing else refers to, and copies every other one."""

import weakref

import numpy as np
import pytest

from taskgraph.core.tasks.framework import Framework

N = 1 << 18


@pytest.fixture
def framework():
    return Framework(0, 1, True, print)


@pytest.mark.parametrize(
    "make",
    [lambda: np.ones(N), lambda: np.ones((512, 512), order="F"), lambda: np.arange(float(N)).reshape(256, -1)],
    ids=["new", "column-major", "reshaped"],
)
def test_a_temporary_array_is_not_copied(framework, make):
    def noted():
        array = make()
        addresses.append(array.ctypes.data)
        return array

    addresses = []
    state = framework.protect("u", noted())
    assert [state.ctypes.data] == addresses
    assert state.base is None and state.strides == make().strides
    assert np.array_equal(state, make())


def test_an_array_that_the_program_can_still_reach_is_copied(framework):
    def through_a_helper(name, value):
        return framework.protect(name, value)

    own, items = np.ones(N), [np.ones(N)]
    states = [
        framework.protect("variable", own),
        framework.protect("keyword", array=own),
        framework.protect("item", items[0]),
        framework.protect("view", own.reshape(512, -1)),
        framework.protect("view of an item", items[0][:]),
        through_a_helper("argument", own),
    ]
    assert not any(np.shares_memory(state, other) for state in states for other in (own, items[0]))
    assert own.shape == items[0].shape == (N,)


def test_an_array_with_a_weak_reference_is_copied(framework):
    def cached():
        array = cache["u"] = np.ones(N)
        return array

    cache = weakref.WeakValueDictionary()
    state = framework.protect("u", cached())
    assert state is not cache.get("u")


@pytest.mark.parametrize(
    "make",
    [lambda: np.ones(2 * N)[::2], lambda: np.ones(2 * N)[:N], lambda: np.frombuffer(np.ones(N).tobytes())],
    ids=["strided", "a part", "read-only"],
)
def test_a_temporary_that_cannot_serve_as_state_is_copied(framework, make):
    state = framework.protect("u", make())
    assert state.flags.owndata and state.flags.writeable and state.flags.c_contiguous
    assert np.array_equal(state, np.ones(N))
