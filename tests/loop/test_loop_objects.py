"""More of what the variables of a loop program may be: memory that is shared, and objects of libraries."""

from __future__ import annotations

import array
import builtins
import collections
import contextlib
import ctypes
import dataclasses
import datetime
import decimal
import enum
import functools
import io
import itertools
import json
import os
import struct
import sys
import tempfile
import time
import types
from pathlib import Path

import networkx as nx
import numpy as np
import pandas as pd
import pytest
import scipy.sparse as sp
from numpy.lib.stride_tricks import sliding_window_view
from scipy.spatial.transform import Rotation

import taskgraph as tg
from taskgraph.loop import scheduler

STEPS = 6


# ---- memory ----


def row_of_a_transposed_array(comm):
    grid = np.ones((3, 4)).T + 1  # in Fortran order, as NumPy often returns
    row, sums = grid[0], []
    for step in comm.steps(STEPS):
        grid += comm.allreduce(1)
        sums.append(row.sum())
        row = grid[step % 4]
    return sums


def order_of_the_dimensions(comm):
    field = np.ones((2, 3, 4)).transpose(0, 2, 1) + 1
    for step in comm.steps(STEPS):
        field = field + comm.allreduce(step)
        part = field[step % 2]
    return field.strides, part.strides


def row_of_objects(comm):
    table = np.array([[1, 2], [3, 4]], dtype=object)
    row, sums = table[0], []
    for step in comm.steps(STEPS):
        table += comm.allreduce(1)
        sums.append(row.sum())
        row = table[step % 2]
    return sums


def big_endian(comm):
    counts = np.zeros(3, ">i4")
    for _ in comm.steps(STEPS):
        counts = counts + np.array(comm.allreduce(1), ">i4")
    return counts.dtype, counts.tobytes()


def moving_average(comm):
    line = np.arange(9.0)
    window = sliding_window_view(line, 3)
    for _ in comm.steps(STEPS):
        line[1:-1] = window.mean(axis=1) + comm.allreduce(1)
    return line


def memory_that_is_not_written(comm):
    for _ in range(3):
        np.full(400_000, float(time.time_ns()))  # what `np.empty` finds there differs after a restart
    late, rows = np.empty(200_000), np.empty(100_000, np.dtype("i1, f8", align=True))
    rows["f0"], rows["f1"] = 1, 2  # between these is padding
    thirds, total = np.arange(100_000).astype(np.longdouble) / 3, 0.0
    for step in comm.steps(STEPS):
        total += comm.allreduce(rows["f1"][step] + thirds[step])
        if step == STEPS - 1:
            late[:] = total
    return late.sum()


def functions_that_open_files(comm):
    opener, read, found = open, functools.partial(open, encoding="utf8"), []
    for _ in comm.steps(STEPS):
        with opener(__file__) as file, read(__file__) as again:
            found.append((len(file.read()), comm.allreduce(len(again.read()))))
    return found, opener is open


def text_that_is_executed(comm):
    settings, later, total = {}, [], 0.0
    exec("rate = 0.5", settings)
    codes = [compile("total * rate + 1", "<formula>", "eval")]
    for _ in comm.steps(STEPS):
        later.append({})
        exec("one = 1", later[-1])
        total = eval(codes[0], settings, {"total": total}) * comm.allreduce(later[0]["one"])
    return total, later[0]["__builtins__"] is vars(builtins)


def array_of_the_standard_library(comm):
    numbers = array.array("d", [0] * 4)
    view, push = np.frombuffer(numbers), array.array("i").append
    for step in comm.steps(STEPS):
        view += comm.allreduce(1)
        push(step)
    return numbers, view, len(push.__self__)


def views_made_in_the_loop(comm):
    samples, buffer, view, part, counts = array.array("d", [0] * 4), bytearray(3000), None, None, None
    for step in comm.steps(STEPS):
        if step % 3 == 1:
            samples, counts = array.array("d", [*samples, 0, 0]), (ctypes.c_double * 3)()
            view, part = np.frombuffer(samples)[1:], memoryview(buffer)[step : step + 3]
        if step:
            view += comm.allreduce(1)
            part[0] += step
            counts[0] += step
    return samples, sum(buffer), list(counts)


def shrinking_array_of_objects(comm):
    jobs, total = np.empty(9, object), 0
    jobs[:] = [[at] for at in range(9)]
    for _ in comm.steps(STEPS):
        total += comm.allreduce(jobs[0][0])
        jobs[-1][0] += 1
        jobs = jobs[1:]
    return total, jobs


def memory_of_a_file(comm):
    view = io.BytesIO(bytes(8)).getbuffer()
    for step in comm.steps(STEPS):
        view[step] = comm.allreduce(step)
    return bytes(view)


def aligned_memory(comm):
    memory = np.empty(800 + 64, np.uint8)
    start = -memory.ctypes.data % 64
    state, others = memory[start : start + 800].view(float), []
    state[:] = 0
    for step in comm.steps(STEPS):
        state += comm.allreduce(1)
        others.append(np.empty(step + 700, np.uint8))  # so that the memory after a restart is another
    return state.min(), state.max()


def empty_until_late(comm):
    late = np.empty(1000)
    for step in comm.steps(STEPS):
        if step == STEPS - 1:
            late[:] = comm.allreduce(1)
    return late.sum()


def compressed_file(comm):
    with tempfile.TemporaryDirectory() as directory:
        np.savez(f"{directory}/wind.npz", wind=np.arange(9.0))
        data, total = np.load(f"{directory}/wind.npz"), 0
    for step in comm.steps(STEPS):
        total += comm.allreduce(data["wind"][step])
    data.close()
    return total


def views_of_a_dictionary(comm):
    counts = dict.fromkeys("abcdefgh", 0)
    items, values, last, keys, seen = iter(counts.items()), iter(counts.values()), reversed(counts.items()), None, []
    for step in comm.steps(STEPS):
        seen += [next(items), next(values), next(last), keys and len(keys)]
        for name in counts:
            counts[name] += comm.allreduce(1)
        if step == 2:
            later = {1: 2}
            keys = later.keys()
        if step > 2:
            later[step] = step
    return seen


# ---- functions and classes ----


def callbacks(comm):
    closed = []
    with contextlib.ExitStack() as stack:
        for step in comm.steps(STEPS):
            stack.callback(closed.append, comm.allreduce(step))
    return closed


def variables_of_methods(comm):
    log, calls = [], 0

    class Recorder:
        def add(self, step, seen=[]):  # noqa: B006
            log.append(step)
            seen.append(step)
            return len(seen)

        @classmethod
        def count(cls):
            nonlocal calls
            calls += 1

    def last(self, found=[0]):  # noqa: B006
        found[0] += 1
        return found[0]

    recorder = Recorder()
    recorder.last = types.MethodType(last, recorder)
    found = []
    for step in comm.steps(STEPS):
        recorder.count()
        found.append((recorder.add(step), recorder.last()))
        comm.barrier()
    return log, calls, found


def classes_made_by_functions(comm):
    phase = enum.Enum("phase", "WARM RUN")
    point, pair = collections.namedtuple("point", "x y"), dataclasses.make_dataclass("pair", ["a"])
    plan, here, both = [phase.WARM, phase.RUN], point(0, 0), pair(0)
    found, made = [], []
    for step in comm.steps(STEPS):
        found.append(plan[step % 2] is phase.RUN)
        here, both = point(here.x + comm.allreduce(1), 0), pair(both.a + 1)
        made += [here, both]
    return found, here, [type(one) in (point, pair) for one in made]


def nodes_that_know_each_other(comm):
    @dataclasses.dataclass(eq=False)
    class Node:
        name: str
        near: list = dataclasses.field(default_factory=list)

    first = None
    for step in comm.steps(STEPS):
        if step == 1:
            first, last = Node("first"), None
            for number in range(1000):
                last = Node(f"{number}", [last])
            first.near = [last, first]
        comm.barrier()
    return first.near[1] is first


def dictionary_with_other_items(comm):
    class Names(dict):
        def items(self):
            return sorted(self)

    names = Names()
    for step in comm.steps(STEPS):
        names[step] = comm.allreduce(step)
    return dict(names)


def least_recently_used(comm):
    class Cache(collections.OrderedDict):
        def __getitem__(self, key):
            self.move_to_end(key)
            return super().__getitem__(key)

    plain, own = collections.OrderedDict.fromkeys("abcdef"), Cache.fromkeys("abcdef")
    for step in comm.steps(STEPS):
        plain.move_to_end("abc"[step % 3])
        own["fed"[step % 3]]
        comm.barrier()
    return list(plain), list(own)


def order_of_sets(comm):
    todo, sums = set(range(0, 400, 7)), []
    for step in comm.steps(STEPS):
        node = todo.pop()
        todo |= {node * 31 % 997, node * 17 % 997}
        if step == 1:
            late = frozenset(todo)
        sums.append((node, sum(1 / (one + 1) for one in todo), comm.allreduce(1)))
    return sums, list(late)


def not_a_number(comm):
    unknown = float("nan")
    found, seen = {unknown: 0}, [unknown]
    for _ in comm.steps(STEPS):
        found[seen[-1]] += comm.allreduce(1)
        seen.append(unknown)
    return found


def constants(comm):
    packer, decoder, twice = struct.Struct("d"), json.JSONDecoder(), np.vectorize(lambda x: 2 * x)
    by_size, total = functools.cmp_to_key(lambda a, b: a - b), 0
    for step in comm.steps(STEPS):
        total += packer.size + decoder.decode(str(step)) + twice(np.arange(3)).sum() + sorted([2, 1], key=by_size)[0]
        comm.barrier()
    return total


def variables_of_called_functions(comm):
    def counting():
        seen = []

        def count(x):
            seen.append(x)
            return len(seen)

        return count

    count, total = np.vectorize(counting(), otypes=[int]), 0
    for _ in comm.steps(STEPS):
        total += count(np.zeros(2)).sum()
        comm.barrier()
    return total


def library_in_c(comm):
    library, counts = ctypes.CDLL("libm.so.6"), (ctypes.c_double * 3)()
    library.cos.restype, library.cos.argtypes = ctypes.c_double, [ctypes.c_double]
    x = 1.0
    for step in comm.steps(STEPS):
        x = library.cos(x + comm.allreduce(1))
        counts[step % 3] += x
    return list(counts)


def rotations(comm):
    turn, position = Rotation.from_euler("x", 0.1), Rotation.identity()
    for _ in comm.steps(STEPS):
        position = position * turn
        comm.barrier()
    return position.as_quat()


# ---- objects of libraries ----


class Event:
    def __init__(self, time):
        self.time = time


QUEUES = """
class Queue:
    __hash__ = None

    def __init__(self, items=(), key=None):
        self.items, self.key = sorted(items, key=key), key

    def __reduce__(self):
        return Queue, (self.items, self.key)

    def add(self, item):
        self.items.append(item)
        self.items.sort(key=self.key)


class Table:
    __slots__ = "data", "names", "unused"

    def __init__(self, data):
        self.data, self.names = data, None

    def __getattr__(self, name):
        if name == "unused":
            self.names = self.names or {}
        raise AttributeError(name)


class Units:
    def __init__(self):
        self._cache = {}

    def parse(self, name):
        return self._cache.setdefault(name, len(name))


class Quantity:
    def __reduce__(self):
        return object, ()


def make_class():
    return type("Quantity", (Quantity,), {})
"""


@pytest.fixture(autouse=True, scope="module")
def queues():
    """Let `queues` be the name of an installed module."""
    module = types.ModuleType("queues")
    module.__file__ = f"{os.path.dirname(np.__path__[0])}/queues.py"
    exec(compile(QUEUES, module.__file__, "exec"), vars(module))
    sys.modules["queues"] = module
    yield module
    del sys.modules["queues"]


def sorted_containers(comm):
    import queues

    events, later = [Event(time) for time in (1, 2, 3)], None
    queue = queues.Queue(events, key=lambda event: event.time)
    push, push_first = queue.add, functools.partial(queue.add, events[0])
    for step in comm.steps(STEPS):
        event = queue.items.pop(0)
        event.time += comm.allreduce(1.5)
        push(event)
        if step % 2:
            later = queues.Queue(events, queue.key)
            push_first()
    return [event.time for event in queue.items], [events.index(event) for event in later.items]


def methods_of_copied_objects(comm):
    context = decimal.Context(prec=5)
    root, divide, found = context.sqrt, functools.partial(context.divide, 1), []

    def third(divide=context.divide):
        return divide(1, 3)

    for _ in comm.steps(STEPS):
        context.prec += comm.allreduce(1)
        found.append((root(2), divide(3), third()))
    return found


def iterators_behind_functions(comm):
    color, found = functools.partial(next, itertools.cycle("abc")), []

    def number(numbers=iter(range(9))):  # noqa: B008
        return next(numbers)

    for _ in comm.steps(STEPS):
        found.append((color(), number(), comm.allreduce(1)))
    return found


def changed_by_reading(comm):
    import queues

    table = queues.Table(1)
    for _ in comm.steps(STEPS):
        table = queues.Table(table.data + comm.allreduce(1))
    return table.data


def test_an_object_whose_copies_are_of_another_class_is_refused(queues):
    def program(comm):
        length = queues.make_class()()
        for _ in comm.steps(STEPS):
            length = length or None

    with pytest.raises(tg.UsageError, match="length is .* its copies are of another class than this Quantity"):
        tg.run(program, tasks=1, progress="off")


# ---- pandas ----


def data_frames(comm):
    ratings = pd.DataFrame({"user": range(10), "rating": range(10)})
    scores, columns, groups = pd.Series([1.0, 2.0], index=list("ab")), ratings.columns, ratings.groupby("user")
    total = 0
    for step in comm.steps(STEPS):
        total += int(ratings.rating.sum()) + comm.allreduce(1) + len(columns) + len(groups.sum())
        ratings.loc[step, "rating"] += 1
        scores["b"] += step
        if step == 3:
            ratings = pd.concat([ratings, ratings.head(1)], ignore_index=True)
        best = ratings.sort_values("rating").head(3)
    return total, ratings, scores, best


def variables_in_a_query(comm):
    frame, least, found = pd.DataFrame({"x": np.arange(20.0)}), 0, []
    for step in comm.steps(STEPS):
        found.append(len(frame.query("x > @least")))
        least = step * comm.allreduce(1)  # noqa: F841
    return found


class Color(enum.Enum):
    RED = 1
    BLUE = 2


def other_data_in_a_query(comm):
    frame = pd.DataFrame({"day": pd.date_range("2020-01-01", periods=20), "x": range(20)})
    frame["color"] = [Color.RED, Color.BLUE] * 10
    found, day, color, wanted, some = [], frame.day[0], Color.RED, {0}, frame.day[:1]
    for step in comm.steps(5):
        for text in ("day == @day", "color != @color", "x in @wanted", "day in @some"):
            found.append(len(frame.query(text)))
        day, color = datetime.datetime(2020, 1, 1 + step), Color.BLUE  # noqa: F841
        wanted, some = set(range(step + 2)), [frame.day[step], datetime.datetime(2020, 1, 9)]  # noqa: F841
    return found, comm.rank


KEPT = [
    views_made_in_the_loop, shrinking_array_of_objects, compressed_file, views_of_a_dictionary, callbacks,
    aligned_memory, row_of_a_transposed_array, order_of_the_dimensions, row_of_objects, big_endian, moving_average,
    array_of_the_standard_library, memory_of_a_file, empty_until_late, memory_that_is_not_written,
    functions_that_open_files, text_that_is_executed,
    variables_of_methods, classes_made_by_functions,
    nodes_that_know_each_other, dictionary_with_other_items, least_recently_used, order_of_sets, not_a_number,
    constants, variables_of_called_functions, library_in_c, rotations,
    sorted_containers, changed_by_reading, methods_of_copied_objects, iterators_behind_functions,
    data_frames, variables_in_a_query, other_data_in_a_query,
]  # fmt: skip


@pytest.mark.parametrize("program", KEPT, ids=lambda program: program.__name__)
def test_it_is_kept(program):
    once = tg.run(program, tasks=2, progress="off")
    assert repr(tg.run(program, tasks=2, progress="off", rehearse=1)) == repr(once)


# ---- what the tasks of a process would share ----

GRAPH, MATRIX = nx.karate_club_graph(), sp.random(9, 9, 0.5, format="csr", random_state=1) + sp.eye(9)
TIMES = pd.DataFrame({"v": range(20)}, index=pd.date_range("2020", "2021", periods=20))


class Grid:
    @functools.cached_property
    def points(self):
        return np.arange(4)


GRID = Grid()
NAMES = {id(GRID): "grid"}
UNITS = []


def reads_constants(comm):
    total = 0.0
    for _ in comm.steps(STEPS):
        total += GRAPH.degree[0] + len(GRAPH.edges) + len(nx.shortest_path(GRAPH, 0, 33)) + GRID.points.sum()
        total += MATRIX[1].sum() + MATRIX.max() + MATRIX.has_sorted_indices
        total += len(NAMES[id(GRID)]) + UNITS[0].parse(f"{total}")
        total += TIMES.loc["2020-03"].v.sum() + len(TIMES.resample("ME").sum())
        comm.barrier()
    return total


def test_what_a_library_computes_once_is_no_change(queues):
    UNITS[:] = [queues.Units()]
    once = tg.run(reads_constants, tasks=1, progress="off")
    assert tg.run(reads_constants, tasks=2, progress="off", rehearse=1) == once


@functools.cache
def generator(seed):
    return np.random.default_rng(seed)


def a_generator_in_a_cache(comm):
    for _ in comm.steps(STEPS):
        generator(comm.rank).random()


def test_a_cached_object_that_the_loop_changes_is_refused(monkeypatch):
    monkeypatch.setattr(scheduler, "SHORTEST_S", 0.0)
    with pytest.raises(tg.UsageError, match=r"global generator\(\.\.\.\).* is changed by the loop"):
        tg.run(a_generator_in_a_cache, tasks=2, progress="off")


@pytest.mark.parametrize("rehearse", [0, 1])
def test_the_state_of_a_module_that_a_step_imports_is_kept_too(tmp_path, monkeypatch, rehearse):
    def program(comm):
        for step in comm.steps(STEPS):
            if step > 1:
                import imported_late

                imported_late.count()
        return comm.gather(imported_late.calls)

    (tmp_path / "imported_late.py").write_text("calls = 0\ndef count():\n    global calls\n    calls += 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "imported_late", raising=False)
    assert tg.run(program, tasks=2, progress="off", rehearse=rehearse) == [STEPS - 2] * 2


def test_the_address_of_an_array_is_refused():
    def program(comm):
        state = np.zeros(4)
        address = state.ctypes.data
        for step in comm.steps(STEPS):
            ctypes.c_double.from_address(address).value += step
        return state

    with pytest.raises(tg.UsageError, match="address is the address of an array"):
        tg.run(program, tasks=1, progress="off")


@pytest.mark.parametrize("rehearse", [0, 1])
def test_each_task_has_its_own_working_directory(tmp_path, monkeypatch, rehearse):
    def program(comm):
        os.makedirs(f"run{comm.rank}", exist_ok=True)
        os.chdir(f"run{comm.rank}")
        for step in comm.steps(STEPS):
            Path(f"step{step}").write_text(f"{comm.rank}")
            comm.barrier()
            if step == 2:
                os.makedirs("later", exist_ok=True)
                os.chdir("later")

    monkeypatch.chdir(tmp_path)
    tg.run(program, tasks=2, progress="off", rehearse=rehearse)
    assert Path.cwd() == tmp_path
    for rank in range(2):
        made = {f"{path.relative_to(tmp_path / f'run{rank}')}" for path in (tmp_path / f"run{rank}").rglob("step*")}
        assert made == {"step0", "step1", "step2", "later/step3", "later/step4", "later/step5"}


def test_a_restarted_function_must_reach_its_loop_again(tmp_path):
    def program(comm):
        result = tmp_path / f"{comm.rank}"
        if os.access(result, os.F_OK):  # taskgraph does not see it
            return
        for step in comm.steps(STEPS):
            result.write_text(f"{step}")

    with pytest.raises(tg.UsageError, match="has ended before it reached the loop in which it was"):
        tg.run(program, tasks=1, progress="off", rehearse=1)
