"""Equal values are equal, however they were built, and what only seems large costs what its memory does."""

from __future__ import annotations

import io
import signal
import time
from functools import reduce
from itertools import product
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import scipy.sparse
from hypothesis import example, given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as arrays
from numpy.lib.stride_tricks import sliding_window_view

import taskgraph as tg
from taskgraph._native.state.checks import hash_memory
from taskgraph._native.state.objects import checksum_of_atoms
from taskgraph.state.comparing.contents import digest_in_normal_form
from taskgraph.state.finding.digest import checksum
from taskgraph.state.finding.outside import Outside
from taskgraph.state.finding.owners import Owners, Translation
from taskgraph.state.finding.walk import Unkeepable
from taskgraph.state.objects.views import base_of, offset_of, view_in
from taskgraph.state.registry.adapter import load_adapters
from taskgraph.state.saving.pickling import dumps, loads
from taskgraph.state.saving.snapshot import LoopState
from tests.helpers.graph_programs import Program, _job_of_all, _write_all, _wrong_among, results_of
from tests.helpers.selection import scaled

pytestmark = pytest.mark.usefixtures("in_own_folder")


def loaded(array):
    np.save(file := io.BytesIO(), array)
    file.seek(0)
    return np.load(file)


def within_wider(array):
    wider = np.zeros([2 * length + 1 for length in array.shape], array.dtype)
    (view := wider[(slice(1, None, 2),) * array.ndim])[...] = array
    return view


WAYS = st.sampled_from(
    [
        np.copy,
        np.asfortranarray,
        loaded,
        within_wider,
        lambda array: array.ravel().copy().reshape(array.shape),
        lambda array: np.flip(np.flip(array).copy()),
        lambda array: np.moveaxis(np.moveaxis(array, 0, -1).copy(), -1, 0),
    ]
)
ARRAYS = arrays.arrays(
    st.sampled_from(["f8", "i2", "c8", "?", "U2", "M8[s]", "i4,f4"]), arrays.array_shapes(max_dims=3, max_side=4)
)


def with_flipped_bit(array, at):
    other = array.copy()
    other.reshape(-1).view(np.uint8)[at % array.size * array.itemsize] ^= 1
    return other


@settings(max_examples=scaled(300))
@given(ARRAYS, WAYS, WAYS, st.integers(0, 63))
def test_a_digest_depends_on_the_content_of_an_array_and_not_on_its_memory(array, one, other, at):
    for digest in checksum, digest_in_normal_form, lambda array: digest_in_normal_form([{"x": (array,)}]):
        assert digest(one(array)) == digest(other(array)) != digest(other(with_flipped_bit(array, at)))
        assert digest(one(array)) != digest(other(array[None]))


@settings(max_examples=scaled(300))
@given(ARRAYS, WAYS, WAYS, st.data())
def test_a_view_and_a_change_are_carried_over_to_other_memory(array, one, other, data):
    def built(way):
        view = way(array)
        owner, path = (view, "x") if (base := base_of(view)) is None else (base, "x(base)")
        return view, owner, path, Owners.of([("x", view)], lambda _: path, lambda *_: 0)

    (saved, owner, path, then), (own, own_owner, own_path, now) = built(one), built(other)
    if not (translation := Translation(then, now, {own_path: own_owner}.get)):
        return
    index = tuple(data.draw(st.slices(length)) for length in array.shape)
    part = saved[index].T
    view = translation.view(translation.known[path], offset_of(part), part.shape, part.strides, part.dtype)
    saved[...] = with_flipped_bit(array, 0)
    own_owner[...] = translation.contents({path: (owner, {})})[own_path][0]
    assert (checksum(own), checksum(view)) == (checksum(saved), checksum(part))


@settings(max_examples=scaled(100))
@given(
    st.permutations(range(6)), st.sampled_from(["csr_array", "csc_matrix", "coo_array"]), st.sampled_from(["i4", "i8"])
)
def test_the_digest_of_a_matrix_does_not_depend_on_the_order_of_its_indices(order, name, dtype):
    def matrix(values):
        made = getattr(scipy.sparse, name)(np.ones((1, 6)) if "csc" not in name else np.ones((6, 1)))
        made.data = np.array(values, float)
        setattr(made, "col" if "coo" in name else "indices", np.array(order, dtype))
        return type(made)((made.data, made.coords) if "coo" in name else (made.data, made.indices, made.indptr))

    load_adapters()
    digest = digest_in_normal_form(unsorted := matrix(order))
    assert unsorted.data.tolist() == order
    unsorted.sum_duplicates()
    assert digest == digest_in_normal_form(unsorted) != digest_in_normal_form(matrix(np.roll(order, 1)))


# ---- what only seems large ----

VAST = {
    "windows": lambda memory: sliding_window_view(memory, 50_000),
    "windows of a column, backwards": lambda memory: sliding_window_view(within_wider(memory), 50_000)[::-1],
    "broadcast": lambda memory: np.broadcast_to(memory, (10**7, len(memory))),
    "foreign memory": lambda memory: np.broadcast_to(np.from_dlpack(memory), (10**7, len(memory))),
}


@pytest.mark.parametrize("make", VAST.values(), ids=VAST)
def test_a_vast_view_is_digested_and_saved_by_its_memory(make):
    view, other = make(memory := np.arange(100_000.0)), make(with_flipped_bit(memory, 99_999))
    copy = loads(dumps(view))
    assert (copy.shape, copy[7, 11], copy[-1, -1]) == (view.shape, view[7, 11], view[-1, -1])
    for digest in checksum, digest_in_normal_form, hash_memory:
        assert digest(view) == digest(copy) != digest(other)
    assert checksum(view) != checksum(view[:, ::-1])


DEEP = """
def deep(leaf):
    for _ in range(60):
        leaf = leaf, leaf
    return leaf
"""


def test_a_tuple_that_occurs_again_has_the_checksum_of_a_copy():
    def tree(depth):
        return (tree(depth - 1), tree(depth - 1)) if depth else 1

    shared = 1
    for _ in range(8):
        shared = shared, shared
    assert checksum_of_atoms([shared]) == checksum_of_atoms([tree(8)]) != checksum_of_atoms([tree(7)])


@pytest.mark.parametrize("digest", [checksum, digest_in_normal_form, hash_memory])
def test_a_signal_ends_a_long_digest(digest):
    zeros = np.zeros(4 << 30, np.uint8)  # pages that are only read take no memory
    before, began = signal.signal(signal.SIGVTALRM, signal.default_int_handler), time.process_time()
    try:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0.01)
        with pytest.raises(KeyboardInterrupt):
            digest(zeros)
    finally:
        signal.signal(signal.SIGVTALRM, before)
    assert time.process_time() - began < 0.2


# ---- in programs ----

CACHE = """
from tests.graph.test_equal_values import loaded

def cached(made):
    return list(map(loaded, made)) if os.path.exists("cache") else made

def numbers(*shape):
    return np.random.default_rng(0).integers(9, size=shape).astype(float)
"""
MADE = {
    "owners": "[numbers(N, 4), numbers(N)]",
    "by columns": "[np.asfortranarray(numbers(N, 4)), numbers(2 * N)[::-2]]",
    "parts of one table": "[(table := numbers(N + 1, 5))[1:, :4], table[1:, 4]]",
}
USES = {
    "constant": "return self.x[epoch, 1] + self.y[epoch]",
    "one changes": "self.x[epoch + 1] += self.x[epoch]; return self.x[epoch, 1] + self.y[epoch]",
    "views": "self.batch += 1; self.batch = self.x[epoch + 1 : epoch + 4, 1:]; return self.x[:20].sum() + self.tail[0]",
    "one is dropped": "self.y = self.y + 1; return self.x[epoch, 1] + self.y[epoch]",
}


def building(made, rows):
    return f"N = {rows}; self.x, self.y = cached({MADE[made]}); self.batch, self.tail = self.x[:1], self.x[3:, 2]"


@pytest.mark.parametrize("is_loaded_first", [False, True])
def test_a_graph_goes_on_whether_init_computes_or_loads(is_loaded_first):
    programs = {
        f"{made}, {use}, {rows}": Program(building(made, rows), step, CACHE)
        for at, (made, (use, step)) in enumerate(product(MADE, USES.items()))
        for rows in [(30, 3000)[(at + at // len(USES) + is_loaded_first) % 2]]  # small ones are saved, large digested
    }
    for made in MADE:
        top = f"{CACHE}\nN = 30; X, Y = cached({MADE[made]})"
        programs[f"{made} of the driver"] = Program("self.x = X[1:]", "return self.x[epoch, 1] + Y[epoch]", top)
    paths, cache = _write_all(programs), Path("cache")
    if is_loaded_first:
        cache.touch()
    results_of(_job_of_all(paths, checkpoint="saved"), 75)
    cache.unlink() if is_loaded_first else cache.touch()
    assert not _wrong_among(programs, results_of(_job_of_all(paths, checkpoint="saved", resume="require")))


@pytest.mark.parametrize("made", MADE)
def test_a_task_that_is_built_again_must_load_the_same_numbers(made):
    program = Program(building(made, 3000), f"open('cache', 'a').close()\n{USES['one is dropped']}", CACHE)
    assert program.rehearsed(strict=False) == program.plain()
    Path("cache").unlink()
    with pytest.raises(tg.UsageError, match=r"init has built self\.x differently"):
        program.with_line("self.x[777, 1] += os.path.exists('cache')").rehearsed(strict=False)


@pytest.mark.parametrize(
    "views",
    ["(t := np.asfortranarray(t) if os.path.exists('cache') else t)[:-1], t[1:]", "cached([t[:-1], t[1:]])"],
)
def test_overlapping_views_that_lie_differently_are_refused(views):
    program = Program(f"t = numbers(30, 4); self.x, self.y = {views}", "return self.y[epoch, 1]", CACHE)
    program.stop()
    Path("cache").touch()
    with pytest.raises(tg.UsageError, match="Build it as the saved run did"):
        program.resume()


class Variables(LoopState):
    def __init__(self, made, way, flaw=0):
        names = {"np": np, "N": 140_000, "numbers": lambda *shape: np.arange(np.prod(shape)).reshape(shape).copy()}
        self.outside, self.held = Outside(), dict(zip("xy", map(way, eval(MADE[made], names)), strict=True))
        self.held["x"][777, 1] += flaw
        super().__init__(())

    def _variables(self):
        return {"held": self.held}

    def _named_frames(self):
        return iter(())


@pytest.mark.parametrize("ways", [(np.asarray, loaded), (loaded, np.asarray)], ids=["computed first", "loaded first"])
@pytest.mark.parametrize("made", MADE)
def test_a_loop_goes_on_whether_its_setup_computes_or_loads(made, ways):
    first, second = (Variables(made, way) for way in ways)
    first.take()
    first.held["y"] += 1
    first.held["batch"] = first.held["y"][5:9]
    second.restore(saved := first.take(), needs_all=True)
    second.held["batch"] += 1
    assert np.flatnonzero(second.held["y"] - first.held["y"]).tolist() == [5, 6, 7, 8]
    if made != "parts of one table" or ways[0] is loaded:  # otherwise x is saved along with y
        with pytest.raises(Unkeepable, match="different after the restart"):
            Variables(made, ways[1], flaw=1).restore(saved, needs_all=True)


VIEWS = {
    "windows": lambda array: sliding_window_view(array, min(3, len(array)), 0),
    "tiles": lambda array: sliding_window_view(array, [min(2, length) for length in array.shape]),
    "broadcast": lambda array: np.broadcast_to(array, (2, *array.shape)),
    "reversed": lambda array: array[::-1],
    "strided": lambda array: array[::2],
    "thirds": lambda array: array[..., ::3],
    "transposed": np.transpose,
}


class Views(Variables):
    def __init__(self, array, names):
        self.outside, self.held = Outside(), {"x": reduce(lambda view, name: VIEWS[name](view), names, array)}
        LoopState.__init__(self, ())


@settings(max_examples=scaled(600), deadline=None)
@given(st.sampled_from([(9,), (4, 4), (5, 3)]), WAYS, WAYS, st.lists(st.sampled_from(list(VIEWS)), max_size=3))
@example((9,), within_wider, loaded, ["windows"])
@example((9,), np.copy, within_wider, ["broadcast", "strided"])
@example((9,), within_wider, loaded, ["windows", "strided"])
@example((9,), lambda array: array[::-1].copy()[::-1], loaded, [])
def test_a_restored_view_has_the_saved_values_and_shares_its_memory(shape, one, other, names):
    saved, own = (way(np.arange(np.prod(shape), dtype=float).reshape(shape).copy()) for way in (one, other))
    first, second = Views(saved, names), Views(own, names)
    first.take()
    saved += 100
    first.held["part"] = first.held["x"][::-1]
    try:
        second.restore(first.take(), needs_all=True)
    except tg.UsageError:
        assert {"windows", "tiles"} & {*names} and {"strided", "thirds"} & {*names}  # windows with gaps
        return
    for _ in range(2):
        assert all(np.array_equal(second.held[name], view) for name, view in first.held.items())
        saved += 1
        own += 1


def test_a_graph_goes_on_with_windows_of_a_column_that_it_now_loads():
    made = "np.lib.stride_tricks.sliding_window_view(cached([numbers({}, 3)[:, 0]])[0], 5)"
    init = f"self.x, self.y, self.sum = {made.format(30)}, {made.format(3000)}, 0"
    program = Program(init, "self.sum += self.x[epoch, 1] + self.y[epoch, 2]; return self.sum", CACHE)
    expected = program.plain()
    program.stop()
    Path("cache").touch()
    assert program.resume() == expected


def test_a_loop_refuses_a_copy_in_place_of_windows():
    for order in 1, -1:
        windows = sliding_window_view(np.arange(9.0), 3)
        first, second = (Views(one, []) for one in (windows, loaded(windows))[::order])
        with pytest.raises(tg.UsageError, match="as the saved run did"):
            second.restore(first.take(), needs_all=True)


@pytest.mark.parametrize("dtype", [float, object])
@pytest.mark.parametrize("step", [1, 2, -2])
def test_no_view_is_made_beyond_its_base(dtype, step):
    base = np.arange(6).astype(dtype)[::step]
    view = view_in(base, 0, base.shape, base.strides, base.dtype)
    assert np.array_equal(view, base) and np.shares_memory(view, base)
    for offset in -8, 8:
        with pytest.raises(tg.UsageError, match="does not fit"):
            view_in(base, offset, base.shape, base.strides, base.dtype)


def test_a_loop_refuses_overlapping_views_that_lie_differently():
    made = "[(table := numbers(N, 4).copy({!r}))[:-1], table[1:]]"
    with mock.patch.dict(MADE, {order: made.format(order) for order in "CF"}):
        first, second = Variables("C", np.asarray), Variables("F", np.asarray)
    first.take()
    first.held["y"] += 1
    with pytest.raises(tg.UsageError, match="Build it as the saved run did"):
        second.restore(first.take(), needs_all=True)


def test_vast_views_and_deep_tuples_are_restored():
    program = Program(
        """
        self.memory, self.began = np.ones(100_000), time.time()
        self.windows = np.lib.stride_tricks.sliding_window_view(self.memory, 50_000)
        self.objects, self.deep = np.broadcast_to(np.array([1, 2], object), (10**11, 2)), deep(0.5)
        """,
        "self.memory[epoch + 2] += epoch; return self.windows[epoch, 1] + self.objects[epoch, 1] + WIDE[epoch, 3]",
        f"{DEEP}\nWIDE = np.broadcast_to(np.arange(4.0), (10**11, 4))",
    )
    assert program.resumed() == program.plain()


MATRIX = """
import scipy.sparse
from scipy.sparse.linalg import spsolve
B = scipy.sparse.random(30, 30, 0.3, format="csr", random_state=0)
A = B @ B.T + scipy.sparse.eye(30)
"""
SOLVING = "self.w = 30 * spsolve(A, np.sin(A @ self.w if epoch else self.w)); return self.w.sum()"


def test_a_solver_may_sort_a_matrix_of_the_driver_and_a_resume_keeps_the_bits():
    program = Program("self.w = np.ones(30)", SOLVING, MATRIX)
    assert program.resumed() == program.plain()


def test_a_change_to_a_matrix_of_the_driver_is_an_error_before_and_after_it_is_sorted():
    for epoch in 0, 3:
        program = Program("self.w = np.ones(30)", f"A.data[5] += epoch == {epoch}\n{SOLVING}", MATRIX)
        with pytest.raises(tg.UsageError, match="has changed A"):
            program.run(rehearse=True)
