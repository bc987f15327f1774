"""Compare `tg.pool` with an ideal schedule, with joblib's own processes, and with `mpi4py.futures`.

    python benchmarks/pool.py [--rounds 3] [CASE ...]

Each figure comes from a new job, and the two sides take turns to go first. The clock starts after a warm-up in which
every worker has imported its libraries. The pool runs with its default options.

sleeps      96 log-normal sleeps of 24 s in all on 4 ranks, over the time if each starts the moment a rank is free
long-fits   a grid search of SVMs on 2 ranks, over joblib with 2 processes; --long-fits sets its length
short-fits  the same with 10,000 fits of a small naive Bayes classifier, in searches of --short-fits each. One large
            search would slow joblib down, since scikit-learn 1.9 sends the callback contexts of all fits in each batch
maps        500 successive maps of 32 calls that compute for 2 ms on 2 ranks, over mpi4py.futures with 2 workers
cpu         the percentage of a core that the busier of 2 ranks takes while their calls compute for 3 s each
copies      copies of a 200 MB array that all calls read, with that of main, on 3 and on 8 ranks: the growth of the
            private memory of all processes and of the machine's shared memory, while each rank is within a call
empty       microseconds of CPU time for each of --calls empty calls, in the 2 ranks and their children, over
            mpi4py.futures with 2 workers
rounds      30 successive maps of one 100 ms sleep for each of 16 ranks, over mpi4py.futures with 16 workers

A map of `rounds` takes 1.1 epochs, and about 21 ms beyond its sleep: 7 ms until its first call starts, 11 ms
until the last one does, and 3 ms from the last result to main. Each worker takes 0.9 ms of CPU time for its call, main
4 ms for the map, and each rank 4 ms, including its polling.
"""

import argparse
import heapq
import os
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial, wraps
from pathlib import Path

if any(word.startswith("--side=pool") for word in sys.argv):
    import taskgraph as tg

import numpy as np
import psutil

SIZES = {"long-fits": 100, "short-fits": 1000, "maps": 500, "calls": 20_000}
SLEEPS = np.random.default_rng(1).lognormal(0, 1.2, 96)
SLEEPS *= 24 / SLEEPS.sum()


def compute(seconds):
    end = time.thread_time() + seconds
    while time.thread_time() < end:
        sum(range(200))


def identify(_):
    time.sleep(0.1)
    return os.getpid(), os.getppid()


def warm_up(map_, workers):
    """Wait until every worker answers. Return the pids of their parents."""
    for _ in range(600):
        if len(found := dict(map_(identify, range(2 * workers)))) == workers:
            return list(found.values())
    raise TimeoutError("not all workers have started")


def timed(function):
    began = time.perf_counter()
    function()
    return time.perf_counter() - began


def sleeps(options, pool):
    if pool is None:
        ends = [0.0] * 4
        for seconds in SLEEPS:
            heapq.heapreplace(ends, ends[0] + seconds)
        return max(ends)
    warm_up(pool.map, 4)
    return timed(lambda: list(pool.map(time.sleep, SLEEPS)))


def search(model, parameter, fits, samples, searches=1):
    from joblib import Parallel, delayed
    from sklearn.model_selection import GridSearchCV

    x = np.random.default_rng(0).normal(size=(samples, 20))
    grid = GridSearchCV(model, {parameter: np.linspace(1, 2, fits // 5)}, n_jobs=2, refit=False)
    warm_up(lambda function, items: Parallel(2)(delayed(function)(grid) for _ in items), 2)
    return timed(lambda: [grid.fit(x, x[:, 0] * x[:, 1] > 0) for _ in range(searches)])


def long_fits(options, pool):
    from sklearn.svm import SVC

    return search(SVC(), "C", options.long_fits, 4000)


def short_fits(options, pool):
    from sklearn.naive_bayes import GaussianNB

    return search(GaussianNB(), "var_smoothing", options.short_fits, 100, -(-10_000 // options.short_fits))


def or_mpi4py(case):
    """Give a case the executor of mpi4py if it has no pool."""

    @wraps(case)
    def with_executor(options, pool):
        if pool is not None:
            return case(options, pool)
        from mpi4py.futures import MPICommExecutor

        with MPICommExecutor() as executor:
            return executor and case(options, executor)

    return with_executor


@or_mpi4py
def maps(options, pool):
    warm_up(pool.map, 2)
    return timed(lambda: [list(pool.map(compute, [0.002] * 32)) for _ in range(options.maps)])


def cpu(options, pool):
    ranks = [psutil.Process(pid) for pid in warm_up(pool.map, 2)]
    list(pool.map(compute, [3] * 6))  # every job samples its stacks more often in its first 8 s
    before = [sum(rank.cpu_times()[:2]) for rank in ranks]
    seconds = timed(lambda: list(pool.map(compute, [3] * 6)))
    return 100 * max(sum(rank.cpu_times()[:2]) - old for rank, old in zip(ranks, before, strict=True)) / seconds


def processes_of(pool, workers):
    """Return the parents of the workers, and all that these have started."""
    parents = {psutil.Process(pid) for pid in warm_up(pool.map, workers)}
    return parents.union(*(parent.children(recursive=True) for parent in parents))


def hold(array, directory):
    array.sum()
    Path(directory, str(os.getpid())).touch()
    wait_until(lambda: not os.path.exists(directory))


def wait_until(condition):
    deadline = time.monotonic() + 120
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the calls have not all started")
        time.sleep(0.05)


def copies(options, pool):
    def used():
        private = sum(one.memory_info().rss - one.memory_info().shared for one in processes)
        return private + psutil.virtual_memory().shared

    processes = processes_of(pool, pool.size)
    before, array = used(), np.ones(25_000_000)
    with tempfile.TemporaryDirectory() as directory:
        results = pool.map(hold, [array] * pool.size, [directory] * pool.size)
        wait_until(lambda: len(os.listdir(directory)) == pool.size)
        growth = used() - before
    list(results)
    return growth / array.nbytes


def nothing(item):
    pass


@or_mpi4py
def empty(options, pool):
    def used():
        return sum(sum(process.cpu_times()[:2]) for process in processes)

    processes = processes_of(pool, 2)
    before = used()
    list(pool.map(nothing, range(options.calls)))
    return 1e6 * (used() - before) / options.calls


@or_mpi4py
def rounds(options, pool):
    warm_up(pool.map, 16)
    return timed(lambda: [list(pool.map(time.sleep, [0.1] * 16)) for _ in range(30)])


CASES = {
    "sleeps": (sleeps, {"pool": 4, "ideal": 0}),
    "long-fits": (long_fits, {"pool": 2, "joblib": 0}),
    "short-fits": (short_fits, {"pool": 2, "joblib": 0}),
    "maps": (maps, {"pool": 2, "mpi4py": 3}),
    "cpu": (cpu, {"pool": 2}),
    "copies": (copies, {"pool-of-8": 8, "pool-of-3": 3}),
    "empty": (empty, {"pool": 2, "mpi4py": 3}),
    "rounds": (rounds, {"pool": 16, "mpi4py": 17}),
}
"""The function of each case, and the ranks of each side. 0: it runs without a launcher."""


def measure(case, side, options):
    from taskgraph.testing import mpirun

    sizes = [f"--{name}={getattr(options, name.replace('-', '_'))}" for name in SIZES]
    words, ranks = [__file__, case, f"--side={side}", *sizes], CASES[case][1][side]
    command = mpirun.command(ranks, words) if ranks else [sys.executable, *words]
    environ = os.environ | mpirun.ONE_THREAD | {"TASKGRAPH_PROGRESS": "off"}
    return float(subprocess.check_output(command, env=environ, timeout=900))


def with_range(values):
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"


def compare(options):
    from launch import report

    figures = {}
    for case in options.cases or CASES:
        rows = figures[case] = {side: [] for side in CASES[case][1]}
        for number in range(options.rounds):
            for side in reversed(rows) if number % 2 else rows:
                rows[side].append(measure(case, side, options))
        if len(rows) == 2:
            rows["ratio"] = [ours / theirs for ours, theirs in zip(*rows.values(), strict=True)]
        print(f"{case:12}", *(f"{side} {with_range(values):28}" for side, values in rows.items()), flush=True)
    report(figures)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE")
    for name, default in {"rounds": 3, **SIZES}.items():
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--side", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.side is None:
        compare(options)
    else:
        main = partial(CASES[options.cases[0]][0], options)
        if figure := tg.pool(main) if options.side.startswith("pool") else main(None):
            print(figure)
