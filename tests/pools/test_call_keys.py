"""A key changes with everything that may change a result, and with little else."""

from __future__ import annotations

import ast
import json
import os
import sys
from types import ModuleType, SimpleNamespace
from unittest import mock

import numpy as np
import pytest
import scipy.sparse
import xxhash
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.pools.calls import CallOrigin, CallSeries, digest_of, unpack
from taskgraph.pools.keys import KeyPickler, digest_of_numbers
from taskgraph.pools.messages import KEY_DIGEST
from taskgraph.pools.pickling import ResultPickler, digest_of_array, load_result
from taskgraph.pools.records import RecordedResults
from taskgraph.pools.sources import ImportWatch, compare
from taskgraph.state.registry.adapter import load_adapters
from tests.graph.test_equal_values import VAST, loaded, with_flipped_bit, within_wider
from tests.helpers.pooled import alone

SCRIPT = """
import dataclasses, enum, functools, os, sys, numpy as np
RATE, TABLE, UNUSED = 0.5, np.zeros(10_000), "unused"
TABLE[7777] = 1
class Mode(enum.Enum):
    FAST = 2
class Base:
    shift = 3
    @property
    def scale(self): return 4
@dataclasses.dataclass
class Model(Base):
    size: int = 5
    @staticmethod
    def apply(x): return x * RATE
@functools.cache
def cached(): return 6
def make(factor):
    return lambda x, power=7, *, bias=8: factor * x**power + bias
inner = functools.partial(make(9), 10)
def work():
    found = [Model().apply(one) for one in TABLE if one in {11, "a"}]
    return found, Mode.FAST, cached(), inner(), os.environ.get("POOL_CASE"), sys.argv
"""
EDITS = [
    ("0.5", "0.25"),
    ("7777", "7778"),
    ("FAST = 2", "FAST = 0"),
    ("shift = 3", "shift = 3.0"),
    ("return 4", "return 0"),
    ("int = 5", "int = 0"),
    ("x * RATE", "x / RATE"),
    ("return 6", "return 0"),
    ("power=7", "power=0"),
    ("bias=8", "bias=0"),
    ("make(9)", "make(0)"),
    (", 10)", ", 0)"),
    ("{11", "{0"),
]


def key(function, *arguments, **keywords):
    return CallSeries().pack(function, arguments, keywords).call.key[KEY_DIGEST]


@pytest.fixture(params=["script", "helper function", "helper module"])
def key_of(request, monkeypatch, tmp_path):
    def key_of(source):
        module = ModuleType("__main__" if request.param == "script" else "pool_helper")
        module.__file__ = str(tmp_path / "pool_helper.py")
        monkeypatch.setitem(sys.modules, "pool_helper", module)
        exec(source, vars(module))
        return key((lambda: module.work()) if request.param == "helper module" else module.work)

    return key_of


def test_each_edit_of_what_a_call_uses_changes_its_key(key_of):
    assert not [old for old, new in EDITS if key_of(SCRIPT.replace(old, new)) == key_of(SCRIPT)]


def test_line_numbers_and_other_variables_do_not(key_of):
    assert key_of("# a comment\n" + SCRIPT.replace('"unused"', "None")) == key_of(SCRIPT)


def test_the_command_line_a_named_environment_variable_and_a_version_do(key_of, monkeypatch):
    keys = [key_of(SCRIPT)]
    monkeypatch.setenv("POOL_CASE", "b")
    keys.append(key_of(SCRIPT))
    monkeypatch.setattr(sys, "argv", ["script.py", "--other"])
    assert len({*keys, key_of(SCRIPT)}) == 3
    before = key(np.sum)
    monkeypatch.setattr(np, "__version__", "99")
    assert key(np.sum) != before


def test_so_does_an_environment_variable_that_a_global_names(key_of, monkeypatch):
    script = "import os\nNAME = 'POOL_CASE'\ndef work(): return os.environ[NAME]"
    before = key_of(script)
    monkeypatch.setenv("POOL_CASE", "b")
    assert key_of(script) != before


@pytest.mark.slow
@pytest.mark.parametrize("source", ["sys.argv[1:]", "os.environ['POOL_CASE']"])
def test_a_module_counts_as_edited_if_it_would_read_another_value(monkeypatch, tmp_path, source):
    (path := tmp_path / "pool_options.py").write_text(f"import os, sys\nCASE = {source}\n")
    os.utime(path, (0, 0))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "pool_options", SimpleNamespace(__file__=str(path)))
    sources = ImportWatch().news()
    assert "pool_options" not in str(compare(sources)[1])
    monkeypatch.setattr(sys, "argv", ["script.py", "other"])
    monkeypatch.setenv("POOL_CASE", "b")
    assert "pool_options reads a command line or an environment variable" in str(compare(sources)[1])


def test_a_module_is_parsed_again_only_after_an_edit(monkeypatch, tmp_path):
    (path := tmp_path / "pool_helper.py").write_text("RATE = 0.125\n")
    os.utime(path, (0, 0))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "pool_helper", SimpleNamespace(__file__=str(path)))
    sources = {"pool_helper": ImportWatch().news()["pool_helper"]}
    with mock.patch("ast.parse", wraps=ast.parse) as parse:
        assert (compare(sources)[1], parse.call_count) == ([], 0)
        path.write_text("RATE = 0.375\n")
        parse.reset_mock()  # the first file that a process empties makes it read its script
        assert (compare(sources)[1], parse.call_count) == (["pool_helper was edited"], 1)


ATOMS = st.sampled_from([None, 0, 0.0, -0.0, False, 1, True, "", "a", b"a", b"s:a", np.float32(1), np.int32(1)])
VALUES = st.recursive(
    ATOMS, lambda inner: st.lists(inner, max_size=2) | st.tuples(inner) | st.dictionaries(ATOMS, inner, max_size=2)
)


@given(st.lists(VALUES, max_size=8, unique_by=repr))
def test_different_arguments_have_different_keys(values):
    assert len({key(print, value) for value in values} | {key(print, end=value) for value in values}) == 2 * len(values)


@pytest.mark.parametrize("side", [2, 200])
def test_arrays_with_the_same_bytes_differ_by_type_shape_and_order_and_arrive_as_they_are(side):
    square = np.arange(side * side).reshape(side, side)
    views = [square.view(dtype) for dtype in (float, ">i8", "M8[s]", "M8[ms]", "i4,i4")]
    arrays = [square, square.T, square.ravel(), square[::-1], square[:, ::2], np.ma.masked_less(square, 1), *views]
    assert len({key(print, array) for array in arrays}) == len(arrays)
    for array in arrays:
        (arrived,) = unpack(CallSeries().pack(print, [array], {}).call)[0].args
        assert type(arrived) is type(array) and np.array_equal(arrived, array)


def test_the_position_and_the_salt_count():
    series = [CallSeries(number, CallOrigin(salt=salt)) for number, salt in [(0, b"a"), (1, b"a"), (0, b"b")]]
    assert len({one.pack(print, (), {}).call.key for one in series * 2}) == 6


@given(st.lists(st.none() | st.booleans() | st.integers() | st.floats()))
def test_the_shortcut_for_numbers_gives_the_same_digest(values):
    assert digest_of_numbers((values, [], [])) == digest_of((values, [], []))


@pytest.mark.parametrize("size", [1, 20_000])
def test_one_object_in_two_places_differs_from_two_equal_ones(size):
    first, second, third = ([0.5] * size for _ in range(3))
    assert len({key(lambda one: (first, second), one) for one in (first, second, third)}) == 3
    assert key(print, first, first) != key(print, first, second)


def test_two_data_frames_share_no_data_by_their_class():
    pandas = pytest.importorskip("pandas")
    frame = pandas.DataFrame({"a": [1]})
    function, arguments = (lambda other: frame), [pandas.DataFrame({"b": [2]})]
    as_released = xxhash.xxh3_128_digest(digest_of(function) + digest_of((arguments, [], [])))
    assert key(function, *arguments) == as_released


KEYS = """
import taskgraph as tg
from taskgraph.pools.calls import CallSeries
{}
print(CallSeries().pack(print, [value], {{}}).call.key.hex())
"""
OF_SEARCH = """
from sklearn.dummy import DummyClassifier
from sklearn.model_selection import GridSearchCV
class Own(DummyClassifier):
    names = {"a", "b", "c", "d"}
def main(pool):
    start = pool._start
    pool._start = lambda calls: value.extend(one.call.key for one in calls) or start(calls)
    GridSearchCV(Own(), {"constant": [NUMBER]}, n_jobs=-1).fit([[0]] * 10, [0, 1] * 5)
value = []
tg.pool(main)
"""


@pytest.mark.soak
@pytest.mark.parametrize(
    "source",
    [
        pytest.param(OF_SEARCH, id="sklearn"),
        pytest.param(SCRIPT + "value = work, NUMBER", id="script"),
        pytest.param("import pandas\nvalue = pandas.DataFrame({'a': [NUMBER] * 9000, 'b': 'x'})", id="pandas"),
        pytest.param("import numba\nK = NUMBER\nvalue = numba.njit(lambda x: x + K)", id="numba"),
        pytest.param("import torch\nvalue = torch.full([3], NUMBER)", id="torch", marks=pytest.mark.torch),
    ],
)
def test_another_process_computes_the_same_key(tmp_path, source):
    def keys(seed, *numbers):
        program = "".join(KEYS.format(source.replace("NUMBER", number)) for number in numbers)
        done = alone(tmp_path, "-c", program, PYTHONHASHSEED=seed)
        assert done.returncode == 0, done.stderr
        return done.stdout.split()

    first, other = keys("1", "0", "1")
    assert [first] == keys("2", "0") != [other]


# ---- equal values ----


@pytest.mark.parametrize("side", [3, 100])
@pytest.mark.parametrize("dtype", ["f8", "U3", "M8[s]", "i4,f4", "O"])
def test_the_key_of_an_array_does_not_depend_on_its_memory(side, dtype):
    array = np.arange(side * side).reshape(side, side).astype(dtype)
    ways = np.copy, np.asfortranarray, within_wider, *([] if dtype == "O" else [loaded])
    assert {key(print, way(array)) for way in ways} == {key(print, array)} != {key(print, array.T)}


@pytest.mark.parametrize("size", [5, 5000])
def test_the_key_of_a_matrix_does_not_depend_on_the_order_of_its_indices(size):
    load_adapters()
    matrix = scipy.sparse.csr_array((np.arange(1.0, size + 1), np.arange(size)[::-1], [0, size]))
    unsorted = key(print, matrix)
    assert matrix.indices[0] == size - 1
    matrix.sum_duplicates()
    assert unsorted == key(print, matrix) != key(print, 2 * matrix)
    matrix.resize(1, size + 1)
    assert key(print, matrix) != unsorted


def test_a_job_of_a_release_keeps_its_keys_as_long_as_it_has_records():
    def saved_and_loaded(records, *without):
        header, *parts = records.save()[0]
        header = {name: one for name, one in json.loads(header).items() if name not in without}
        (records := RecordedResults(1 << 20, 2, hash)).load([json.dumps(header).encode(), *parts])
        records.begin()
        return records

    empty, filled = (RecordedResults(1 << 20, 2, hash) for _ in range(2))
    filled.add(CallSeries().pack(print, (), {}).call.key, b"result")
    assert not saved_and_loaded(filled).by_layout and not saved_and_loaded(empty, "by_layout").by_layout
    assert saved_and_loaded(saved_and_loaded(filled, "by_layout")).by_layout


def test_keys_by_layout_are_those_that_releases_have_stored():
    arrays = [np.arange(side * side, dtype=float).reshape(side, side).T for side in (3, 100)]
    arrays.append(np.broadcast_to(np.arange(1024.0), (33_000, 1024)))
    assert KeyPickler(digest_of_array, by_layout=True).digest(arrays).hex() == "65bcc0ad3ba925c57fae57dce59477d4"


@pytest.mark.parametrize(
    "make", [*VAST.values(), lambda memory: np.broadcast_to(memory[-9:].astype(object), (10**11, 9))], ids=[*VAST, "O"]
)
def test_a_vast_view_travels_and_counts_by_its_memory(make):
    view, other = make(memory := np.arange(100_000.0)), make(with_flipped_bit(memory, 99_999))
    call, _ = unpack(CallSeries().pack(lambda one: (one, view), [other], {}).call)
    for arrived, sent in zip(load_result(ResultPickler([]).dumps(call()), []), (other, view), strict=True):
        assert (arrived.shape, arrived[7, 5], arrived[-1, -1]) == (sent.shape, sent[7, 5], sent[-1, -1])
    assert key(print, make(memory.copy())) == key(print, view)
    assert len({key(print, one) for one in (view, other, view[:, ::-1], view[1:])}) == 4
