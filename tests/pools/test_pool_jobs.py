"""Whole programs with a pool, under plain ``python`` and on ranks that die."""

from __future__ import annotations

import importlib
import os
import pickle
import signal
import subprocess
import sys
from collections import Counter

import numpy as np
import pytest
from joblib import Parallel, delayed

import taskgraph as tg
from taskgraph.pools import places
from taskgraph.testing import mpirun as launching
from tests.helpers.pooled import WORKLOADS, alone, assert_resumes_on_more_ranks, assert_survives_kills, reuse_in

CONTRACT, DRAWS = WORKLOADS.with_name("pool_contract.py"), WORKLOADS.with_name("pool_draws.py")
EXAMPLE = WORKLOADS.parents[2] / "examples" / "search.py"


def test_calls_give_the_same_results_on_ranks_as_under_plain_python_and_a_bad_one_fails_alone(mpirun, tmp_path):
    plain = alone(tmp_path, CONTRACT)
    (warning,) = plain.stderr.splitlines()
    assert plain.returncode == 0 and "its own copy of the global variable seen" in warning
    done = mpirun.run(CONTRACT, ranks=2, cwd=tmp_path, timeout_s=150)
    assert (done.status, done.stdout) == (0, plain.stdout), done


def test_workers_repeat_only_disturbed_calls_and_leave_no_process_behind(mpirun, tmp_path):
    done = mpirun.run(CONTRACT, ranks=2, args=["processes"], cwd=tmp_path, timeout_s=150)
    assert done.status == 0, done


SHUTS_DOWN = """
import taskgraph as tg
import os, time
from collections import Counter
from pathlib import Path

def write(number):
    with open(f"call{number}", "w") as file:
        time.sleep(1)
        file.write("complete")

def main(pool):
    assert max(Counter(pool.map(lambda _: os.getpid(), range(7))).values()) == 3
    futures = [pool.submit(write, number) for number in range(30)]  # after short calls, the ranks queue them all
    while not futures[0].running() and not futures[0].done():
        time.sleep(0.01)
    pool.shutdown(cancel_futures=True)
    ran = {f"call{number}": "complete" for number, future in enumerate(futures) if not future.cancelled()}
    assert {path.name: path.read_text() for path in Path().glob("call*")} == ran and 0 < len(ran) < 15

tg.pool(main, max_tasks_per_child=3)
"""


@pytest.mark.soak
def test_workers_are_renewed_and_a_shutdown_cancels_exactly_the_calls_that_have_not_started(mpirun, tmp_path):
    done = mpirun.run(SHUTS_DOWN, ranks=2, cwd=tmp_path, timeout_s=150)
    assert done.status == 0 and "retrying" not in done.stderr, done


ABANDONS = """
import taskgraph as tg
import time

def main(pool):
    with pool:
        endless = pool.submit(time.sleep, 3600)
        while not endless.running():
            time.sleep(0.01)
        wanted = pool.submit(time.sleep, 0.5)
        endless.cancel()
    assert wanted.done() and endless.running()

tg.pool(main)
"""


@pytest.mark.soak
def test_the_end_of_a_with_block_does_not_wait_for_a_call_that_main_has_tried_to_cancel(mpirun):
    done = mpirun.run(ABANDONS, ranks=2, timeout_s=150)
    assert done.status == 0, done


ON_TWO_HOSTS = """
import taskgraph as tg
import numpy as np, os, signal, sys, time
from pathlib import Path
Path(f"rank{os.environ['OMPI_COMM_WORLD_RANK']}").write_text(str(os.getpid()))

def read(array):
    time.sleep(0.1)
    array += 1
    (path,) = [line.split()[5] for line in Path("/proc/self/maps").read_text().splitlines() if "/arguments/" in line]
    return array.mean(), path

def main(pool):
    for value in range(8):
        results = pool.map(read, [np.full(3 << 20, value)] * 8)
        if value == 2 and not Path("killed").exists():
            Path("killed").touch()
            os.kill(int(Path(f"rank{sys.argv[1]}").read_text()), signal.SIGKILL)
        means, paths = zip(*results)
        assert set(means) == {value + 1}
    assert len(set(paths)) == 2, paths
    assert all(len(os.listdir(Path(path).parent)) <= 4 for path in paths)

tg.pool(main, ranks_per_host=2)
"""


@pytest.mark.soak
@pytest.mark.parametrize("victim", ["0", "3"])
def test_each_host_has_one_copy_of_a_large_array_while_it_is_needed(mpirun, tmp_path, victim):
    done = mpirun.run(ON_TWO_HOSTS, ranks=4, args=[victim], cwd=tmp_path, ulfm=True, timeout_s=200)
    assert done.status == 0 and "1 failure survived" in done.stderr and "Error" not in done.stderr, done


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("workload", ["search", "forest", "evolution"])
def test_a_library_survives_the_deaths_of_a_worker_and_of_main(mpirun, tmp_path, workload):
    assert_survives_kills(mpirun, tmp_path, workload)


@pytest.mark.soak
@pytest.mark.parametrize("workload", ["search", "forest", "evolution"])
def test_a_library_resumes_on_more_ranks(mpirun, tmp_path, workload):
    assert_resumes_on_more_ranks(mpirun, tmp_path, workload)


GATED = """
import taskgraph as tg
import os, time

def work(item):
    print(f"began {item} under {os.getppid()}")
    while item >= 6 and not os.path.exists("gate"):
        time.sleep(0.05)
    return item * item

def main(pool):
    return sum(pool.map(work, range(6))) + sum(pool.map(work, range(6, 9)))

if result := tg.pool(main, checkpoint="saved", max_lost_s=0.1):
    print("result", result)
"""


def starts_in(output):
    return Counter(int(line.split()[1]) for line in output.splitlines() if line.startswith("began"))


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("victim", [0, 2])
def test_a_dead_rank_costs_only_its_own_calls(mpirun, tmp_path, victim):
    with mpirun.start(GATED, ranks=3, cwd=tmp_path, ulfm=True) as job:
        running = {int(job.wait_for_line(rf"began {item} under (\d+)", 100)[1]): item for item in (6, 7, 8)}
        pid = job.ranks()[victim]
        os.kill(pid, signal.SIGKILL)
        (tmp_path / "gate").touch()
        done = job.finish(100)
    assert done.status == 0 and "result 204" in done.stdout, done
    repeated = {item for item, count in starts_in(done.stdout).items() if count > 1}
    assert running[pid] in repeated and all(f"began {item} under {pid}" in done.stdout for item in repeated), done


@pytest.mark.soak
@pytest.mark.parametrize("ranks", [None, 1, 3])
def test_a_stop_does_not_wait_for_calls_and_any_number_of_ranks_resumes(mpirun, tmp_path, ranks):
    (script := tmp_path / "gated.py").write_text(GATED)
    with mpirun.start(script, ranks=2, cwd=tmp_path) as job:
        job.wait_for_line("began 7", 100)
        job.kill(signal.SIGUSR1)
        stopped = job.finish(50)
    assert stopped.status == 75 and "retrying" not in stopped.stderr, stopped
    (tmp_path / "gate").touch()
    done = alone(tmp_path, script) if ranks is None else mpirun.run(script, ranks=ranks, cwd=tmp_path)
    assert "result 204" in done.stdout, done
    assert (starts_in(done.stdout), reuse_in(done.stderr)) == ({6: 1, 7: 1, 8: 1}, (6, 6))


EDITED = """
import taskgraph as tg
import os, time
SCALE = 2

def work(item):
    import helper
    return SCALE * item + helper.offset()

def main(pool):
    results = list(pool.map(work, range(4)))
    if "FAIL" in os.environ:
        pool.submit(abs, 0).result()
        raise KeyError("a typo")
    return results

if result := tg.pool(main, checkpoint="saved"):
    print(result)
"""
EDITS = {
    "helper": ("helper.py", "10", "100", [100, 102, 104, 106], 0),
    "main": ("edited.py", "return results", "return results[::-1]", [16, 14, 12, 10], 4),
    "function": ("edited.py", "* item", "** item", [11, 12, 14, 18], 0),
    "global": ("edited.py", "SCALE = 2", "SCALE = 3", [10, 13, 16, 19], 0),
}


@pytest.mark.soak
@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("ranks", [None, 2])
def test_no_result_is_reused_after_an_edit_that_may_change_it(mpirun, tmp_path, edit, ranks):
    def run(**env):
        return mpirun.run(script, ranks=ranks, cwd=tmp_path, env=env) if ranks else alone(tmp_path, script, **env)

    name, old, new, result, reused = EDITS[edit]
    (script := tmp_path / "edited.py").write_text(EDITED)
    (tmp_path / "helper.py").write_text("def offset():\n    return 10\n")
    assert "KeyError: 'a typo'" in run(FAIL="1").stderr
    (tmp_path / name).write_text((tmp_path / name).read_text().replace(old, new))
    done = run()
    assert (done.stdout, reuse_in(done.stderr)) == (f"{result}\n", (reused, 5)), done


@pytest.mark.soak
def test_main_starts_again_if_its_process_crashes(mpirun, tmp_path):
    (tmp_path / "helper.py").write_text("K = 1\n")
    (script := tmp_path / "crash.py").write_text(
        "import taskgraph as tg, os, helper\n"
        "helper.K = 10\n"
        "tg.pool(lambda pool: os._exit(sum(pool.map(abs, [helper.K, 2]))), attempts=2)\n"
    )
    done = mpirun.run(script, ranks=2, cwd=tmp_path)
    assert done.status == 1 and "main exited with status 12 in attempt 2 of 2" in done.stderr, done
    assert reuse_in(done.stderr) == (2, 2)


@pytest.mark.soak
def test_the_supervisor_keeps_the_remaining_ranks(tmp_path):
    command = "-m", "taskgraph", "run", "-n", 2, DRAWS, 8, 8, 0.4
    done = alone(tmp_path, *command, TASKGRAPH_FAULTS="kill rank=1 epoch=150")
    assert (done.returncode, done.stdout) == (0, alone(tmp_path, DRAWS, 8, 8, 0).stdout), done
    assert "the pool continues on 1 rank" in done.stderr and "new ranks" not in done.stderr


@pytest.mark.soak
def test_chaos_finds_the_same_result(tmp_path):
    launch = launching.command(3, [str(DRAWS), "6", "12", "0.02"])
    done = alone(tmp_path, "-m", "taskgraph", "chaos", "--runs", 3, "--seed", 0, "--", *launch)
    assert done.returncode == 0 and "3 right" in done.stdout, done


@pytest.mark.soak
def test_a_debugger_stops_within_a_call(tmp_path):
    (script := tmp_path / "debugged.py").write_text(
        "import taskgraph as tg\n"
        "def work(item):\n    breakpoint()\n    return item\n"
        "tg.pool(lambda pool: pool.submit(work, 6).result())\n"
    )
    done = subprocess.run([sys.executable, script], input="p item * 7\nc\n", capture_output=True, text=True, timeout=60)
    assert done.returncode == 0 and "debugged.py(" in done.stdout and "(Pdb) 42" in done.stdout, done


@pytest.mark.soak
def test_the_example_finds_what_scikit_learn_finds_by_itself(mpirun, tmp_path):
    plain = EXAMPLE.read_text().replace('tg.pool(main, name="search")', "main(None)").replace("n_jobs=-1", "n_jobs=1")
    done = mpirun.run(EXAMPLE, ranks=2, timeout_s=150)
    assert (done.status, done.stdout) == (0, alone(tmp_path, "-c", plain).stdout), done


def test_a_main_that_submits_nothing_is_told_so(caplog):
    assert tg.pool(lambda pool: 5) == 5
    assert "main submitted no calls" in caplog.text


def test_the_function_is_not_shadowed_by_its_package():
    from taskgraph.pools.api import pool

    assert tg.pool is pool


@pytest.mark.parametrize(
    "option",
    [
        "attempts",
        "max_tasks_per_child",
        "call_timeout_s",
        "records_mb",
        "initializer",
        "retries",
        "epochs",
    ],
)
def test_a_wrong_argument_is_named(option):
    with pytest.raises(tg.UsageError, match=f"{option}=-1"):
        tg.pool(print, **{option: -1})


@pytest.mark.slow
def test_a_call_can_hold_the_pool_but_not_use_it():
    assert tg.pool(lambda pool: pool.submit(callable, pool.map).result())
    with pytest.raises(tg.UsageError, match="only main can use the pool"):
        tg.pool(lambda pool: pool.submit(pool.map, abs, [1]).result())


@pytest.mark.slow
@pytest.mark.parametrize("size", [4, 10_000])
def test_a_write_to_a_mapped_file_of_another_host_fails_instead_of_getting_lost(tmp_path, monkeypatch, size):
    monkeypatch.setattr("taskgraph.pools.memmaps._this_host", object)
    mapped = np.memmap(tmp_path / "sums", float, "w+", shape=size)
    mapped[:] = 1
    assert tg.pool(lambda pool: pool.submit(np.sum, mapped).result()) == size
    with pytest.raises(ValueError, match="open its file within the function"):
        tg.pool(lambda pool: pool.submit(np.copyto, mapped, 2).result())


def test_a_write_to_another_read_only_array_does_not_blame_a_mapped_file(tmp_path):
    def main(pool):
        pool.submit(np.sum, np.memmap(tmp_path / "sums", float, "w+", shape=4)).result()
        return pool.submit(lambda: np.broadcast_to(0, 4).fill(1)).exception()

    error = tg.pool(main)
    assert "read-only" in str(error) and not hasattr(error, "__notes__")


PASSES_A_FILE_ON = """
import numpy as np, taskgraph as tg

mapped = np.memmap("sums", float, "w+", shape=20_000)
tg.pool(lambda pool: pool.submit(np.copyto, mapped[:10_000], 2).result())
"""


@pytest.mark.soak
def test_a_mapped_file_of_the_script_stays_writable_when_main_passes_it_on(mpirun, tmp_path):
    done = mpirun.run(PASSES_A_FILE_ON, ranks=2, cwd=tmp_path)
    assert done.status == 0 and np.fromfile(tmp_path / "sums").sum() == 20_000, done


def test_a_program_that_prefers_threads_shares_its_memory_with_them():
    seen = set()
    tg.pool(lambda pool: Parallel(2, prefer="threads")(delayed(seen.add)(item) for item in range(3)))
    assert seen == {0, 1, 2}


MODEL = """
import threading
UNSET, SCALE, SETTINGS, GUARDED, RULES = object(), 1, {"rate": 1}, {"lock": threading.Lock(), "size": 1}, {}
SETTINGS["limit"], memo, ready = UNSET, {}, None
NET = {"weights": [0], "mode": None}
OPTIMIZER = [NET["weights"]]

class Solver:
    order = 1

def patched():
    return "original"

def describe(item, settings=SETTINGS):
    import late
    memo[item] = item
    values = SCALE, settings["rate"], settings["limit"] is UNSET, GUARDED["size"], Solver.order, patched()
    return *values, RULES["double"](item), late.K, globals()["rea" + "dy"], NET["mode"], OPTIMIZER[0] is NET["weights"]

def prepare():
    global ready
    ready = SETTINGS["rate"] > 1
"""
KNOBS = """
import contextlib, contextvars, threading
FAST, EXACT = object(), object()
OPTIONS, _mode, _digits, _initialized, _lock = {"join": {"how": "inner"}}, FAST, 3, False, None
_unit = contextvars.ContextVar("unit", default="m")

class set_options:
    def __init__(self, **options):
        self.old = dict(OPTIONS["join"])
        OPTIONS["join"].update(options)
    def __enter__(self):
        pass
    def __exit__(self, *error):
        OPTIONS["join"] = self.old

def use(mode):
    global _mode
    _mode = mode

def digits(count):
    global _digits
    _digits = count

def connect():
    global _initialized, _lock
    _initialized, _lock = True, threading.Lock()

@contextlib.contextmanager
def measured_in(unit):
    token = _unit.set(unit)
    yield
    _unit.reset(token)

def state(_):
    _initialized or connect()
    with _lock:
        return sorted(OPTIONS["join"].items()), _mode is EXACT, _digits, _unit.get()
"""
SETS_MODULES = """
import taskgraph as tg
import knobs
from knobs import digits
knobs.set_options(how="outer")
former = knobs.use(knobs.EXACT)
digits(7)
knobs.connect()
import decimal, logging, sys, types, joblib, numpy as np, late, model
from model import SETTINGS

model.SCALE, SETTINGS["rate"], model.GUARDED["size"], model.Solver.order, late.K = 10, 2, 3, 4, 5
model.patched, model.RULES["double"] = lambda: "patched", lambda item: 2 * item
model.NET["mode"] = np.zeros(1)
joblib.parallel.DEFAULT_THREAD_BACKEND = "sequential"
decimal.getcontext().prec = 5
np.seterr(over="raise")
np.set_printoptions(precision=2)
np.setbufsize(4096)
logging.basicConfig(level="INFO")
LARGE = np.zeros(1 << 20)

def of_libraries(_):
    of_numpy = np.geterr()["over"], str(np.ones(1) / 3), np.getbufsize()
    return decimal.Decimal(1) / 3, of_numpy, logging.root.level, joblib.parallel.DEFAULT_THREAD_BACKEND

def main(pool):
    results = [*pool.map(model.describe, range(3)), *pool.map(of_libraries, "a")]
    for scale, rate in (20, 7), (10, 2):
        model.SCALE, SETTINGS["rate"], decimal.getcontext().prec = scale, rate, rate
        model.NET["mode"] = np.full(1, rate)
        results += [*pool.map(model.describe, range(3)), *pool.map(of_libraries, "a")]
    with knobs.set_options(fill=[0]), knobs.measured_in("km"):
        results += pool.map(knobs.state, "a")
    results += pool.map(knobs.state, "a")
    return results, list(pool.map(lambda at: LARGE[at], [0]))

if "plain" in sys.argv:
    model.prepare()
    print(main(types.SimpleNamespace(map=map)))
elif result := tg.pool(main, initializer=model.prepare):
    print(result)
tg.pool(lambda pool: list(pool.map(lambda at: LARGE.put(at, 1), [12345])))
"""


def test_calls_see_what_the_script_and_main_have_set_in_modules_and_may_not_change_a_global_array(mpirun, tmp_path):
    (tmp_path / "model.py").write_text(MODEL)
    (tmp_path / "late.py").write_text("K = 1\n")
    (site := tmp_path / "site-packages").mkdir()
    (site / "knobs.py").write_text(KNOBS)
    (script := tmp_path / "sets.py").write_text(SETS_MODULES)
    done = mpirun.run(script, ranks=2, cwd=tmp_path, env={"PYTHONPATH": str(site)}, timeout_s=150)
    assert (done.status, done.stdout) == (1, alone(tmp_path, script, "plain", PYTHONPATH=str(site)).stdout), done
    assert "its own copy of the global array LARGE" in done.stderr and "cannot be sent" not in done.stderr, done


def test_a_setter_that_has_got_a_handle_of_the_script_says_so(tmp_path, monkeypatch):
    (site := tmp_path / "site-packages").mkdir()
    (site / "knobs.py").write_text(KNOBS)
    monkeypatch.syspath_prepend(site)
    knobs, place = importlib.import_module("knobs"), ("knobs", "<call> use")
    monkeypatch.setattr(sys.modules["__main__"], "output", sys.stderr, raising=False)
    assert not places.has_got_handle(place)
    knobs.use(sys.stderr)
    sent = pickle.loads(pickle.dumps(places.value_at(place)))
    assert places.has_got_handle(place)
    knobs.use(None)
    with pytest.raises(TypeError, match=r"knobs\._mode cannot be pickled"):
        places.assign(place, sent)
    del sys.modules["knobs"]


@pytest.mark.soak
def test_a_handle_that_the_script_puts_into_a_module_needs_an_initializer(mpirun, tmp_path):
    (tmp_path / "helper.py").write_text("log = None\n")
    (script := tmp_path / "handle.py").write_text(
        "import taskgraph as tg, sys, helper\n"
        "def connect():\n    helper.log = open('log', 'a')\n"
        "connect()\n"
        "tg.pool(lambda pool: pool.submit(lambda: helper.log.write('x')).result(), initializer=eval(sys.argv[1]))\n"
    )
    refused, done = (mpirun.run(script, ranks=2, args=[one], cwd=tmp_path) for one in ("None", "connect"))
    assert refused.status == 1 and "assigned helper.log a value that cannot be sent" in refused.stderr, refused
    assert done.status == 0, done
