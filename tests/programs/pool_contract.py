"""What a pool promises, under plain ``python`` and on ranks. It prints numbers that must be the same in both."""

import taskgraph as tg  # isort: skip

import contextlib
import enum
import functools
import multiprocessing
import os
import pickle
import random
import signal
import subprocess
import sys
import threading
import time
import traceback
from concurrent.futures import Executor, ProcessPoolExecutor, as_completed, wait
from dataclasses import dataclass
from pathlib import Path

import joblib
import numpy as np
from numpy.random import rand

from taskgraph.core.system.processes import Process

HAS_RANKS = "OMPI_COMM_WORLD_RANK" in os.environ
model, tables, seen = None, {}, []


class Color(enum.Enum):
    RED = 1


@dataclass
class Point:
    x: int
    color: Color = Color.RED


class Refused(Exception):
    pass


def load(name):
    global model
    model, tables["size"] = name, 3


@functools.cache
def fibonacci(n):
    return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)


def refuse(reason):
    raise Refused(reason)


def spoil(array):
    seen.append(1)
    array[0] += 1
    return array[0], len(seen)


def refilled(array):
    for array[0] in range(3):
        yield array


def crash(times):
    with open(f"crashes-{times}", "a") as file:
        file.write("x")
    if os.path.getsize(file.name) <= times:
        os.kill(os.getpid(), signal.SIGKILL)
    return "survived"


def nested():
    return joblib.Parallel(n_jobs=2)(joblib.delayed(os.getpid)() for _ in range(2)) == [os.getpid()] * 2


def in_processes(method):
    with ProcessPoolExecutor(1, multiprocessing.get_context(method)) as inner:
        return inner.submit(Point, 3).result(100)


def fork_and_exit(status):
    if (pid := os.fork()) == 0:
        sys.exit(status)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def leave_a_program_behind():
    if not os.path.exists("orphan"):
        program = subprocess.Popen(["sleep", "100"])
        Path("orphan").write_text(str(program.pid))
        os.kill(os.getpid(), signal.SIGKILL)
    deadline = time.monotonic() + 30  # another rank retries the call at once, and a killed process takes time to go
    while (orphan := Process.of(int(Path("orphan").read_text()))) and time.monotonic() < deadline:
        time.sleep(0.01)
    return orphan


def receive_sigterm_once():
    if os.path.exists("terminated"):
        return "undisturbed"
    Path("terminated").touch()
    os.kill(os.getpid(), signal.SIGTERM)
    return "spoiled"


def mapping_of(array):
    return [line.split()[-1] for line in Path("/proc/self/maps").read_text().splitlines() if "/arguments/" in line]


def mostly_short(item):
    with open("items", "a") as file:
        print(item, file=file)
    if item == 200:
        crash(1)
    deadline = time.monotonic() + 100
    while item == 400 and "401" not in Path("items").read_text():  # another rank must get the rest of its batch
        assert time.monotonic() < deadline
        time.sleep(0.01)
    return item


def check_surroundings(pool):
    def look():
        return os.getcwd(), subprocess.getoutput("echo $POOL_CASE")

    os.makedirs("case", exist_ok=True)
    os.environ["POOL_CASE"] = "fine"
    with contextlib.chdir("case"):
        inside, expected = pool.submit(look), look()
    del os.environ["POOL_CASE"]
    assert (inside.result(), pool.submit(look).result()) == (expected, look())
    assert pool.submit(lambda: pickle.loads(pickle.dumps(Point(1)))).result() == Point(1)
    mapped = np.memmap("mapped", int, "w+", shape=4)
    pool.submit(np.copyto, mapped[2:], 7).result()
    assert mapped.tolist() == [0, 0, 7, 7]


def check_processes(pool):
    assert list(pool.map(mostly_short, range(600))) == list(range(600))
    assert sorted(map(int, Path("items").read_text().split())) == sorted([*range(600), 200])
    assert list(pool.map(in_processes, ["fork", "spawn"])) == [Point(3)] * 2
    assert list(pool.map(fork_and_exit, range(3))) == [0, 1, 2]
    assert pool.submit(leave_a_program_behind).result() is None
    assert pool.submit(receive_sigterm_once).result() == "undisturbed"
    assert len({path for paths in pool.map(mapping_of, [np.ones(1 << 20)] * 8) for path in paths}) == 1


def check_values(pool):
    offset = 10
    assert isinstance(pool, Executor)
    assert list(pool.map(lambda a, b: a + b + offset, range(3), [5, 6, 7, 8])) == [15, 17, 19]
    assert list(pool.map(abs, [])) == []
    assert {one.result() for one in as_completed(pool.submit(int, "11", base=base) for base in (2, 3))} == {3, 4}
    assert pool.submit(Point, 1).result() == pickle.loads(pickle.dumps(Point(1)))
    assert pool.submit(fibonacci, 80).result() == 23416728348467685
    assert pool.submit(lambda: (model, tables)).result() == ("large", {"size": 3})
    for length in (1, 10_000, 2_200_000):
        assert list(pool.map(spoil, [np.zeros(length)] * 4)) == [(1, 1)] * 4
    assert list(pool.map(np.sum, refilled(np.zeros(10_000)))) == [0, 1, 2]
    assert pool.submit(nested).result()


def check_exceptions(pool):
    error = pool.submit(refuse, "no").exception()
    assert type(error) is Refused and "raise Refused(reason)" in "".join(traceback.format_exception(error))
    assert "cannot be pickled" in str(pool.submit(lambda: threading.Lock()).exception())
    assert "Refused" in str(pool.submit(lambda: refuse(threading.Lock())).exception())
    try:
        joblib.Parallel(n_jobs=-1)(joblib.delayed(refuse)(item) for item in range(50))
    except Refused:
        return
    raise AssertionError("joblib has not raised")


def check_crashes(pool):
    once, always, endless = pool.submit(crash, 1), pool.submit(crash, 9), pool.submit(time.sleep, 200)
    assert list(pool.map(abs, range(20))) == list(range(20))
    assert once.result() == "survived"
    assert type(always.exception()) is tg.CallFailed and "killed by signal 9" in str(always.exception())
    assert os.path.getsize("crashes-9") == 2
    assert "exceeded call_timeout_s=3 in attempt 2 of 2" in str(endless.exception())
    sleepers = [pool.submit(time.sleep, 200) for _ in range(100)]
    running = {future for future in sleepers if not future.cancel()}  # the return of main does not wait for them
    assert len(running) <= pool.size and all(future.running() for future in running)
    assert wait(sleepers, 0).not_done == running


def main(pool):
    check_values(pool)
    check_exceptions(pool)
    check_surroundings(pool)
    numbers = [*pool.map(lambda _: rand() + random.random(), range(8)), rand(), random.random()]
    numbers += joblib.Parallel(n_jobs=-1, return_as="generator")(joblib.delayed(rand)() for _ in range(8))
    assert len(set(numbers)) == 18
    if HAS_RANKS:
        check_crashes(pool)
    return Point(2), numbers


if "processes" in sys.argv:  # these have no time limit, since a new interpreter may be slow to start
    tg.pool(check_processes)
elif result := tg.pool(main, initializer=load, initargs=["large"], attempts=2, call_timeout_s=3, seed=0):
    assert result[0] == Point(2)
    print(result[1])
