"""What the variables of a loop program may contain: it is kept as it is, or refused by name."""

from __future__ import annotations

import contextlib
import enum
import functools
import hashlib
import itertools
import math
import queue
import random
import re
import sqlite3
import sys
import tempfile
import threading
from multiprocessing import shared_memory
from random import gauss

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.loop import scheduler
from taskgraph.loop.state.by_name import NotKept
from taskgraph.loop.state.reach import LONGEST_PATH, reach

STEPS = 9
MISSING = object()


class Average:
    """An object whose method contains the loop."""

    def __init__(self, n):
        self.sum, self.seen = np.zeros(n), []

    def fit(self, comm, scale=1.0):
        for step in comm.steps(STEPS):
            self.sum = self.sum + scale * comm.allreduce(step)
            self.seen.append(step)
        return self.sum, self.seen


def masked_arrays(comm):
    inplace, rebound = np.ma.zeros(4), np.ma.array([1.0, 2.0, 3.0], mask=[False, True, False])
    for step in comm.steps(STEPS):
        inplace[step % 4] = np.ma.masked if step % 3 == 0 else step
        rebound = rebound + inplace[:3] * comm.allreduce(1.0)
    return inplace, rebound


def spawned_generators(comm):
    rng, x = np.random.default_rng(comm.rank), 0.0
    for _ in comm.steps(STEPS):
        (child,) = rng.spawn(1)
        x += comm.allreduce(child.random())
    return x


def sentinels(comm):
    last, lowest, found = MISSING, np.nan, []
    for step in comm.steps(STEPS):
        found.append((last is MISSING, lowest is np.nan, comm.allreduce(1)))
        if step == 5:
            last, lowest = step, math.inf
    return found


def unlocks_an_array(comm):
    table = np.zeros(5)
    table.flags.writeable = False
    for step in comm.steps(STEPS):
        table.flags.writeable = True
        table[step % 5] += comm.allreduce(1)
        table.flags.writeable = False
    return table


def unlocks_a_long_array(comm):
    table = np.ones(300_000)
    table.flags.writeable = False
    for step in comm.steps(STEPS):
        if step % 4 == 3:
            table.flags.writeable = True
            table += comm.allreduce(step)
            table.flags.writeable = False
    return table[:2]


class Diverged(Exception):
    def __init__(self, step, error):
        super().__init__(f"step {step}: {error}")
        self.step = step


def keeps_an_exception(comm):
    last, total = None, 0
    for step in comm.steps(STEPS):
        total += comm.allreduce(last.step if last else 0)
        try:
            raise Diverged(step, 0.5)
        except Diverged as error:
            last = error
    return total, str(last)


def keeps_what_led_to_an_exception(comm):
    errors = []
    for step in comm.steps(STEPS):
        try:
            try:
                getattr(comm.allreduce(step), "missing")  # noqa: B009
            except AttributeError as error:
                error.add_note("tried")
                raise KeyError(step) from error
        except KeyError as error:
            errors.append(error)
    causes = [error.__cause__ for error in errors]
    return errors, [(cause.name, cause.__notes__, cause.__context__) for cause in causes]


class Cell:
    def __init__(self, at):
        self.at = at

    def __hash__(self):
        return hash(self.at)

    def __eq__(self, other):
        return self.at == other.at


def keys_with_a_hash_of_their_own(comm):
    cells = [Cell(at) for at in range(3)]
    energy = dict.fromkeys(cells, 0.0)
    for step in comm.steps(STEPS):
        energy[cells[step % 3]] += comm.allreduce(1.0)
        energy = {cell: energy[cell] for cell in cells}
    return [energy[cell] for cell in cells]


def levels_of_a_grid(comm):
    def smooth(level, x):
        if level:
            return smooth(level - 1, x + level)
        for _ in comm.steps(STEPS):
            x += comm.allreduce(1.0)
        return x

    return smooth(3, np.zeros(2))


class Field(np.ndarray):
    time = 0.0


class Log(dict):
    total = 0


class Dice(random.Random):
    throws = 0


def attributes_of_subclasses(comm):
    field, log, dice = np.zeros(3).view(Field), Log(), Dice(comm.rank)
    for step in comm.steps(STEPS):
        field += comm.allreduce(dice.randint(1, 6))
        field.time += 0.5
        log[step] = field.sum()
        log.total += 1
        dice.throws += 1
    return np.asarray(field), field.time, dict(log), log.total, dice.throws


def default_arguments(comm):
    def remember(x, seen=[], *, last={}):  # noqa: B006
        seen.append(x)
        last["x"] = last.get("x", 0) + x
        return sum(seen), last["x"]

    found = None
    for step in comm.steps(STEPS):
        found = remember(comm.allreduce(step))
    return found


def an_iterator_over_a_list_that_grows(comm):
    queue, order = [(0, 1)], []
    todo = iter(queue)
    for _ in comm.steps(STEPS):
        depth, node = next(todo)
        queue += [(depth + 1, 2 * node), (depth + 1, 2 * node + 1)]
        order.append((depth, node, comm.allreduce(node)))
    return order


def a_bytearray_and_its_view(comm):
    buffer = bytearray(8)
    for step in comm.steps(STEPS):
        buffer[step % 8] += comm.allreduce(1)
    return bytes(buffer)


def from_one_on(comm):
    found = []
    for step in comm.steps(3, 7):
        found.append(comm.allreduce(step))
    return found


def from_one_on_without_end(comm):
    total = 0
    for step in comm.steps(5, None):
        total += comm.allreduce(step)
        if step == 9:
            break
    return total


def object_array_in_a_new_shape(comm):
    cells = np.array([0] * 9, dtype=object).reshape(3, 3)
    for step in comm.steps(STEPS):
        cells[step % 3, 0] += comm.allreduce(1)
    return cells.tolist()


def views_of_a_dictionary(comm):
    weights = {"a": 0, "b": 1}
    values = weights.values()
    for step in comm.steps(STEPS):
        weights["a"] = weights["a"] + step + comm.allreduce(1)
    return sum(values)


def counts_by_a_partial(comm):
    draw, found = functools.partial(next, itertools.count(0, -2)), []
    for _ in comm.steps(STEPS):
        found.append(draw() + comm.allreduce(1))
    return found


def method_of_an_iterator(comm):
    class Loader:
        at = 0

        def __iter__(self):
            return self

        def __next__(self):
            self.at += 1
            return self.at

        def batch(self):
            return next(self)

    batch, total = Loader().batch, 0
    for _ in comm.steps(STEPS):
        total += batch() * comm.allreduce(1)
    return total


def sentinel_as_a_default(comm):
    missing = object()

    def get(value=missing):
        return value is missing

    found = []
    for _ in comm.steps(STEPS):
        found.append((get(), get(missing), get(comm.allreduce(1))))
    return found


def enumeration_of_its_own(comm):
    class Phase(enum.Enum):
        WARM_UP = 1
        RUN = 2

    plan, found = [Phase.WARM_UP] * 3 + [Phase.RUN] * STEPS, 0
    for step in comm.steps(STEPS):
        found += (plan[step] is Phase.RUN) * comm.allreduce(1)
    return found


def event_as_a_flag(comm):
    is_late, found = threading.Event(), []
    for step in comm.steps(STEPS):
        if step == 3:
            is_late.set()
        found.append((is_late.is_set(), comm.allreduce(1)))
    return found


def formats_its_variables(comm):
    best = -1
    for step in comm.steps(STEPS):
        if step < 5:
            best = step * comm.allreduce(1)
    return "best {best}".format(**locals())


def compute(text):
    """Find variables as numexpr and DuckDB do."""
    names = sys._getframe(1).f_locals
    return eval(text, {name: np.asarray(names[name]) for name in re.findall(r"[a-z]+", text)})


FASTER = "v - 0.1 * x"


def variables_in_the_text_of_an_expression(comm, further="x + 0.1 * v"):
    x, v = np.ones(3), 0.0
    for _ in comm.steps(STEPS):
        v = compute(FASTER)  # noqa: F841
        x = compute(further)
        x = compute(f"{comm.allreduce(1.0)} * x")
    return x


def words_that_name_what_cannot_be_kept(comm):
    rows, found = iter([0]), []
    for step in comm.steps(STEPS):
        rows = (comm.allreduce(row) for row in range(step))
        found.append({"rows": sum(rows)})
    return found


def test_a_variable_that_only_a_library_reads_is_not_taken_from_before_the_loop():
    def program(comm, texts):
        x, found = 1.0, []
        for _ in comm.steps(STEPS):
            x = compute(texts[0])
            found.append(x * 1)
        return found

    assert tg.run(program, args=(["x + x"],), tasks=1, progress="off")[-1] == 2**STEPS
    with pytest.raises(tg.UsageError, match="x was lost in a failure, because the function itself does not read it"):
        tg.run(program, args=(["x + x"],), tasks=1, progress="off", rehearse=1)


@pytest.mark.parametrize("use", [bool, hash, len, list, str, lambda x: x == 1, lambda x: x != 1, lambda x: x.ndim])
def test_a_variable_that_was_not_kept_cannot_be_used(use):
    with pytest.raises(tg.UsageError, match="x was lost in a failure"):
        use(NotKept("x", 1))


@functools.singledispatch
def area(shape):
    return shape * shape


@area.register
def _(shape: tuple):
    return shape[0] * shape[1]


def function_for_each_type(comm):
    total = 0
    for step in comm.steps(STEPS):
        total += comm.allreduce(area(step) + area((step, 2)))
    return total


def counts_in_functions_that_a_library_wraps(comm):
    calls = 0

    @contextlib.contextmanager
    def timed():
        nonlocal calls
        calls += 1
        yield

    def add(x):
        nonlocal calls
        calls += x
        return calls

    add_to_each, found = np.frompyfunc(add, 1, 1), []
    for _ in comm.steps(STEPS):
        with timed():
            found.append(add_to_each(comm.allreduce(1)))
    return found


IDLE, BUSY = "idle", "busy"


def constants_compared_by_identity(comm):
    state, worked = IDLE, 0
    for step in comm.steps(STEPS):
        if state is IDLE:
            worked += comm.allreduce(1)
            state = BUSY if step % 2 else IDLE
        elif state is BUSY:
            state = IDLE
    return worked


def methods_without_a_state(comm):
    write, digit = sys.__stdout__.write, re.compile("[0-9]").match
    for step in comm.steps(STEPS):
        write("" if digit(str(step)) else "?")
    return comm.allreduce(1)


def functions_that_share_a_variable(comm):
    log = []
    hooks = [lambda step: log.append(step)]
    for step in comm.steps(STEPS):
        if step == 1:
            hooks.append(lambda step: log.append(-step))
        for hook in hooks:
            hook(step * comm.allreduce(1))
    return log


def functions_made_in_the_loop_that_share_a_variable(comm):
    def counter():
        count = 0

        def add(x):
            nonlocal count
            count += x

        def sum_to(x):
            return x + sum_to(x - 1) if x else count

        return add, sum_to

    add = sum_to = None
    for step in comm.steps(STEPS):
        if step % 3 == 0:
            add, sum_to = counter()
        add(comm.allreduce(step))
        found = sum_to(3)
    return found


def classes_made_in_the_loop(comm):
    def layer(size):
        class Layer(Exception):
            def __init__(self):
                super().__init__(size)

        return Layer

    layers = []
    for step in comm.steps(STEPS):
        layers.append(layer(comm.allreduce(step)))
    return [one().args for one in layers], layers


def function_for_each_type_of_its_own(comm):
    @functools.singledispatch
    def name(x):
        return "other"

    @name.register
    def _(x: int):
        return "number"

    found = []
    for step in comm.steps(STEPS):
        found += [name(comm.allreduce(step)), name("x"), name(None)]
    return found


@pytest.mark.skipif(sys.version_info >= (3, 13), reason="Python cannot delete a variable of a running function")
def test_a_variable_that_the_loop_has_deleted_stays_deleted():
    def program(comm):
        first, found = 1, []
        for step in comm.steps(STEPS):
            if step == 2:
                del first
            try:
                found.append(first + comm.allreduce(1))
            except NameError:
                found.append(None)
        return found

    assert tg.run(program, tasks=1, progress="off", rehearse=1) == [2, 2] + (STEPS - 2) * [None]


draw = np.random.normal


def draws_by_functions_of_the_process(comm):
    x = 0.0
    for _ in comm.steps(STEPS):
        x += draw() + gauss(0, 1) + comm.allreduce(1)
    return x


def mapped_file(comm):
    with tempfile.NamedTemporaryFile() as file:
        np.save(file, np.arange(12.0))
        file.flush()
        data = np.load(file.name, mmap_mode="r")
    total = 0.0
    for step in comm.steps(STEPS):
        total += data[step] * comm.allreduce(1)
    return total


def with_a_memoryview(comm):
    memory = memoryview(bytearray(8))
    for step in comm.steps(STEPS):
        memory[step % 8] += 1
    return bytes(memory)


class Solver:
    def __init__(self):
        self.x = 1.0

    def advance(self):
        self.x *= 1.5

    def leap(self):
        self.x *= 2


def replaces_a_method_of_its_own(comm):
    class Faster(Solver):
        pass

    solver = Faster()
    for step in comm.steps(STEPS):
        if step == 4:
            Faster.advance = Solver.leap
        solver.advance()
    return solver.x


class Halved:
    def __new__(cls, _):
        return object.__new__(cls)

    def __init__(self, x):
        self.x = x / 2


def made_by_a_method_with_an_argument(comm):
    half = Halved(1)
    for _ in comm.steps(STEPS):
        half = Halved(half.x)
    return half.x


def keeps_what_has_ended_a_loop(comm):
    error = None
    try:
        for step in comm.steps(STEPS):
            if step == 3:
                raise KeyError(step)
    except KeyError as found:
        error = found
    for _ in comm.steps(3):
        comm.barrier()
    return repr(error)


KEPT = [
    masked_arrays, spawned_generators, sentinels, unlocks_an_array, keys_with_a_hash_of_their_own, levels_of_a_grid,
    attributes_of_subclasses, default_arguments, an_iterator_over_a_list_that_grows, a_bytearray_and_its_view,
    from_one_on, from_one_on_without_end, object_array_in_a_new_shape, views_of_a_dictionary, counts_by_a_partial,
    method_of_an_iterator, sentinel_as_a_default, enumeration_of_its_own, event_as_a_flag, formats_its_variables,
    functions_that_share_a_variable, mapped_file, draws_by_functions_of_the_process,
    unlocks_a_long_array, keeps_an_exception, with_a_memoryview, variables_in_the_text_of_an_expression,
    words_that_name_what_cannot_be_kept,
    constants_compared_by_identity, methods_without_a_state, function_for_each_type,
    counts_in_functions_that_a_library_wraps, keeps_what_led_to_an_exception, function_for_each_type_of_its_own,
    functions_made_in_the_loop_that_share_a_variable, classes_made_in_the_loop, replaces_a_method_of_its_own,
    made_by_a_method_with_an_argument, keeps_what_has_ended_a_loop,
]  # fmt: skip


@pytest.mark.parametrize("program", KEPT, ids=lambda program: program.__name__)
def test_it_is_kept(program):
    once = tg.run(program, tasks=3, progress="off")
    assert repr(tg.run(program, tasks=3, progress="off", rehearse=1)) == repr(once)


def test_the_paths_in_a_long_linked_list_stay_short():
    head = None
    for at in range(2000):
        head = Node((at, head))
    paths = [path for path, value, _ in reach({"head": head}) if type(value) is Node]
    assert len(set(paths)) == 2000
    assert max(map(len, paths)) < 2 * LONGEST_PATH


@pytest.mark.parametrize("rehearse", [0, 1])
def test_each_task_has_its_own_copy_of_the_object_whose_method_has_the_loop(rehearse):
    average = Average(2)
    total, seen = tg.run(average.fit, args=(0.5,), tasks=3, progress="off", rehearse=rehearse)
    assert (total.tolist(), seen) == ([0.5 * 3 * sum(range(STEPS))] * 2, list(range(STEPS)))
    assert average.seen == []


@functools.cache
def table():
    return np.zeros(4)


def changes_a_cached_array(comm):
    mine = table()
    for step in comm.steps(STEPS):
        mine[step % 4] += 1


class Node:
    def __init__(self, value):
        self.value = value


def keys_by_id(comm):
    nodes = [Node(at) for at in range(3)]
    found = {id(node): 0.0 for node in nodes}
    for _ in comm.steps(STEPS):
        for node in nodes:
            found[id(node)] = found.get(id(node), 0.0) + 1
    return sorted(found.values())


def with_a_pointer(comm):
    import ctypes

    value = ctypes.pointer(ctypes.c_int(3))
    for _ in comm.steps(STEPS):
        value.contents.value += 1


def strides(comm):
    for _ in comm.steps(0, 10, 2):
        pass


def row_of_a_table(comm):
    stars = np.zeros(3, dtype=[("x", float), ("mass", float)])
    sun = stars[0]
    for step in comm.steps(STEPS):
        sun["x"] += step


def counter_made_in_the_loop(comm):
    calls, count = 0, None
    for _ in comm.steps(STEPS):
        if count is None:

            def count():
                nonlocal calls
                calls += 1

        count()
    return calls


def loads_in_a_thread(comm):
    batches = queue.Queue(maxsize=1)

    def load():
        for batch in range(STEPS):
            batches.put(batch)

    loader = threading.Thread(target=load)
    loader.start()
    try:
        for _ in comm.steps(STEPS):
            batches.get()
    finally:
        while loader.is_alive():
            with contextlib.suppress(queue.Empty):
                batches.get(timeout=0.01)


ONE_AT_A_TIME = threading.Lock()


def receives_with_a_lock(comm):
    for step in comm.steps(STEPS):
        with ONE_AT_A_TIME:
            comm.sendrecv(step, 1 - comm.rank, source=1 - comm.rank)


def digest_as_a_default(comm):
    def add(step, digest=hashlib.sha256()):  # noqa: B008
        digest.update(bytes([step]))

    for step in comm.steps(STEPS):
        add(step)


def method_of_a_connection(comm):
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        insert = database.execute
        for _ in comm.steps(STEPS):
            insert("SELECT 1")


def shared_memory_of_processes(comm):
    memory = shared_memory.SharedMemory(create=True, size=8)
    try:
        for step in comm.steps(STEPS):
            memory.buf[0] = step
    finally:
        memory.close()
        memory.unlink()


@pytest.mark.parametrize(
    ("program", "message"),
    [
        (shared_memory_of_processes, "memory is shared memory, which a restart would not find again"),
        (digest_as_a_default, "add is an object that cannot be kept: cannot pickle"),
        (method_of_a_connection, "insert is an object that cannot be kept: cannot pickle"),
        (receives_with_a_lock, "waits for a lock that another task of this process holds"),
        (changes_a_cached_array, r"global table\(\.\.\.\) is changed by the loop"),
        (keys_by_id, r"found is made with the id\(\) of an object"),
        (with_a_pointer, "value is "),
        (strides, "counts by one"),
        (row_of_a_table, "sun is a row of a structured array"),
        (counter_made_in_the_loop, "assigns calls, a variable around it: make it before the loop"),
        (loads_in_a_thread, "batches is a queue, and a thread that may use it is running"),
    ],
    ids=lambda one: getattr(one, "__name__", ""),
)
def test_it_is_refused_by_name(program, message):
    with pytest.raises(tg.UsageError, match=message):
        tg.run(program, tasks=2, progress="off", rehearse=1)


def test_a_function_may_have_no_module():
    names = {}
    exec("def same(x): return x", names)
    exec("def main(comm):\n    f = same\n    for step in comm.steps(5):\n        f(same(step))\n    return step", names)
    assert tg.run(names["main"], progress="off", rehearse=1) == 4


def factorizes_again(comm):
    import scipy.sparse as sp
    from scipy.sparse.linalg import splu

    matrix, x = sp.diags([-1.0, 3.0, -1.0], [-1, 0, 1], shape=(9, 9), format="csc"), np.ones(9)
    lu = splu(matrix)
    for step in comm.steps(STEPS):
        if step in (3, 6):
            lu = splu(matrix * step) if step == 3 else None
        x = (x if lu is None else lu.solve(x)) * comm.allreduce(1.0)
    return x


def test_an_object_that_cannot_be_kept_later_on_only_delays_the_next_boundary(caplog, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(scheduler, "SHORTEST_S", 60.0)  # its first boundary might come when the object is there
        once = tg.run(factorizes_again, tasks=3, progress="off")
    assert repr(tg.run(factorizes_again, tasks=3, progress="off", rehearse=1)) == repr(once)
    said = [record.message for record in caplog.records]
    assert len(said) == 3
    assert re.fullmatch(r"task 0 cannot be saved from step 4 on, .*: lu is an object that cannot be kept: .*", said[0])


def holds_a_lock(comm):
    lock = threading.Lock()
    for step in comm.steps(STEPS):
        if step == 4:
            lock.acquire()


def test_it_is_told_that_a_failure_would_lose_it(caplog):
    tg.run(holds_a_lock, tasks=1, progress="off", rehearse=1)
    assert "lock is a lock that is held before a step" in caplog.text
