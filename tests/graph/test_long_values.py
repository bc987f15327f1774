"""Long values of collectives travel in pieces, and arrive with the bits that one process computes."""

from __future__ import annotations

import pickle
from collections import Counter

import numpy as np
import pytest
import scipy.sparse
from hypothesis import given, settings
from hypothesis import strategies as st

import taskgraph as tg
from taskgraph import thresholds
from taskgraph.core.tasks.segments import Segments
from taskgraph.testing.loopback import LoopbackPort
from tests.helpers.jobs import job_of, put
from tests.helpers.selection import scaled

LONG = 40_000
"""So many doubles are a long value."""


def collected(kind, values, *, place=None, copy=True, **arguments):
    """Run a collective in each epoch, into which `values[epoch][task]` are put. Return what each has got in each."""
    got = tg.scratch([{} for _ in values])

    def compose(ctx, epoch):
        own, collective = ctx.task_id, getattr(ctx, kind)("x", **arguments)
        if own in collective.id.sources:
            ctx.compose(put(values[epoch][own], copy=copy), outs=collective)
        if own in collective.id.receivers:
            ctx.compose(lambda ins, outs: got[epoch].update({own: ins[0].get(copy=copy)}), ins=collective)

    ranks = 1 if place is None else max(place) + 1
    job = job_of(
        *[tg.scratch(compose)] * len(values[0]), epochs=len(values), place=place and (lambda task, _: place[task])
    )
    assert tg.testing.run(job, ranks=ranks) == 0
    return got


def exactly(value):
    """Return all that can be seen of a value, for a comparison."""
    if isinstance(value, dict):
        return [(key, exactly(item)) for key, item in value.items()]
    if isinstance(value, list | tuple):
        return type(value), [exactly(item) for item in value]
    if isinstance(value, np.ndarray):
        return value.dtype, value.shape, value.flags.f_contiguous and value.ndim > 1, value.tobytes()
    return exactly(value.toarray()) if scipy.sparse.issparse(value) else (type(value), value)


def noise(task, size=LONG, dtype=float):
    array = np.random.default_rng(task).normal(size=size) * 3.0**task
    array[task % 3 :: 5], array[task % 2 :: 7] = 0.0, -0.0  # a maximum has to choose between these
    return array.astype(dtype)


def model(task):
    layers = {"w": noise(task).reshape(200, -1).T, "b": noise(task, 7), "half": noise(task, 4 * LONG, np.float16)}
    rest = {"steps": np.arange(3), "loss": task / 7, "more": (noise(task + 1, 999), [noise(task, 0)])}
    return layers | rest if task % 2 else rest | layers


VALUES = {
    "array": noise,
    "model": model,
    "a number stands in": lambda task: 0.5 if task in (2, 3) else noise(task),
    "within a list too": lambda task: [noise(task), 1 if task == 4 else noise(task + 1)],
    "one is long": lambda task: noise(task) if task == 1 else task,
    "other dtypes": lambda task: noise(task, 2 * LONG, np.float32 if task % 3 else float),
    "other orders": lambda task: np.array(noise(task).reshape(200, -1), order="CF"[task == 3]),
    "sparse": lambda task: [scipy.sparse.csr_array(np.eye(200, k=task)), noise(task)],
    "short": lambda task: noise(task, 10),
}
places = st.lists(st.integers(0, 4), min_size=7, max_size=7).filter(lambda ranks: len(set(ranks)) > 2)
epochs = st.lists(st.sampled_from(list(VALUES)), min_size=3, max_size=3)


@pytest.mark.slow
@settings(max_examples=scaled(20))
@given(places, epochs, st.sampled_from(["sum", "max", min]), st.none() | st.integers(0, 6), st.booleans())
def test_a_reduction_has_the_bits_of_one_process_whatever_the_tasks_put(place, names, op, root, copy):
    values = [[VALUES[name](task) for task in range(7)] for name in names]
    before = exactly(values)
    kind, more = ("allreduce", {}) if root is None else ("reduce", {"root": root, "among": range(1, 7)})
    right = collected(kind, values, op=op, **more)
    got = collected(kind, values, op=op, place=place, copy=copy, **more)
    assert [exactly(dict(sorted(one.items()))) for one in got] == [exactly(dict(sorted(one.items()))) for one in right]
    assert exactly(values) == before


ITEMS = [noise, model, str, lambda task: noise(task, 9000 * task)[::2], lambda task: bytes(100_001 * task), float]


@pytest.mark.slow
@settings(max_examples=scaled(8))
@given(places, st.lists(st.sampled_from(ITEMS), min_size=7, max_size=7), st.integers(0, 6), st.booleans())
def test_values_of_any_kind_and_length_are_gathered_and_broadcast(place, makers, root, copy):
    values = [make(task) for task, make in enumerate(makers)]
    for got in collected("allgather", [values] * 2, place=place, copy=copy):
        assert [exactly(got[task]) for task in range(7)] == [exactly(values)] * 7
    for got in collected("broadcast", [values] * 2, place=place, copy=copy, root=root, among=range(1, 7)):
        assert [exactly(got[task]) for task in range(1, 7)] == [exactly(values[root])] * 6


@pytest.mark.parametrize("place", [[0, 1], [0, 1, 2], [0, 0, 1, 1, 2, 2, 3, 3]], ids=len)
def test_an_allgather_hands_over_the_long_arrays_of_other_ranks_as_they_have_arrived(monkeypatch, place):
    arrived, take = tg.scratch([]), Segments.__setitem__
    monkeypatch.setattr(Segments, "__setitem__", lambda *given: (arrived.append(given[2]), take(*given)))
    values = [noise(task).reshape(200, -1).T for task in range(len(place))]
    (got,) = collected("allgather", [values], place=place)
    assert [exactly(got[task]) for task in range(len(place))] == [exactly(values)] * len(place)
    arrays = [array for result in got.values() for array in result]
    assert all(array.flags.writeable and array.flags.owndata for array in arrays)
    assert len({array.ctypes.data for array in arrays}) == len(arrays)
    assert len(arrived) == (len(place) > 2) * max(place) * len(place)  # two single arrays travel along the tree
    assert {*map(id, arrived)} <= {*map(id, arrays)}


@pytest.mark.parametrize("root", range(4))
def test_a_lent_array_is_broadcast_among_hosts_of_different_sizes(monkeypatch, root):
    monkeypatch.setattr(thresholds, "RADIX", 3)  # the ranks then form units of three and one, like such hosts
    values = [noise(task) for task in range(4)]
    [got] = collected("broadcast", [values], place=range(4), copy=False, root=root)
    assert [exactly(value) for value in got.values()] == [exactly(values[root])] * 4


@pytest.mark.slow
@pytest.mark.parametrize("place", [None, [0, 1, 0, 1, 0], [0, 1, 2, 3, 1]])
@pytest.mark.parametrize("op", ["sum", lambda left, right: left + right])
def test_a_reduce_scatter_gives_each_task_its_item_of_the_allreduce(place, op):
    makers = [
        lambda task: noise(task).reshape(5, -1),
        lambda task: noise(task).reshape(-1, 5).T,
        lambda task: np.array_split(noise(task, LONG + 3), 5),
        lambda task: [noise(task, 5 * LONG, "f4"), noise(task), 1, noise(task) if task else 0, noise(task, 3)],
        lambda task: noise(task, 5),
    ]
    values = [[make(task) for task in range(5)] for make in makers]
    for got, right in zip(
        collected("reduce_scatter", values, op=op, place=place), collected("allreduce", values), strict=True
    ):
        assert [exactly(got[task]) for task in range(5)] == [exactly(item) for item in right[0]]


@pytest.mark.slow
def test_lists_of_tensors_are_summed_in_pieces_with_the_bits_of_pytorch(sent):
    torch = pytest.importorskip("torch")

    def gradients(task):
        image = torch.from_numpy(noise(task, 4 * LONG, "f4")).reshape(2, 8, 100, 100)
        return [image.to(memory_format=torch.channels_last), image[0, 0, 0, :3], image.bfloat16(), image[0, 0, 0, 0]]

    values = [[gradients(task) for task in range(8)]]
    right = collected("allreduce", values)[0][0]
    for got in collected("allreduce", values, place=list(range(8)))[0].values():
        assert [(one.dtype, one.stride()) for one in got] == [(one.dtype, one.stride()) for one in right]
        assert all(map(torch.equal, got, right))
    assert sent.total() < 8 * 1.9 * 6 * 4 * LONG


@pytest.fixture
def sent(monkeypatch):
    """Count the bytes that each rank receives."""
    counts, send = Counter(), LoopbackPort.send

    def counting(port, channel, epoch, value, copy):
        counts[port._post.args[0]] += len(pickle.dumps(value))
        return send(port, channel, epoch, value, copy)

    monkeypatch.setattr(LoopbackPort, "send", counting)
    return counts


@pytest.mark.parametrize("make", [noise, lambda task: dict(enumerate(noise(task).reshape(20, -1)))])
@pytest.mark.parametrize(("kind", "most_arrays"), [("allreduce", 1.85), ("reduce", 1.85)])
def test_no_rank_of_eight_receives_two_arrays_in_a_reduction(sent, make, kind, most_arrays):
    collected(kind, [[make(task) for task in range(8)]], place=list(range(8)))
    assert max(sent.values()) < most_arrays * 8 * LONG


@pytest.mark.parametrize("kind", ["allreduce", "broadcast", "allgather"])
def test_each_task_owns_a_long_result(kind):
    got = collected(kind, [[noise(task) for task in range(4)]], place=[0, 1, 2, 2])[0]
    arrays = [array for value in got.values() for array in (value if kind == "allgather" else [value])]
    assert all(array.flags.writeable and array.flags.owndata for array in arrays)
    assert len({array.ctypes.data for array in arrays}) == len(arrays)


def test_long_arrays_of_other_shapes_are_named():
    with pytest.raises(tg.GraphError, match=r"\(40000,\) from tasks 0 to 1 with an array of shape \(40001,\)"):
        collected("allreduce", [[noise(0), noise(1), noise(2, LONG + 1)]], place=[0, 1, 2])
