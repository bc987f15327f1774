"""What a graph gains over mpi4py with checkpoints by hand, when a rank or a host is lost, or a host is slow.

    python benchmarks/gain.py [--rounds 5] [--layouts spares eight gigabyte] [--events none rank host silent slow]

Both programs train the model of ``examples/logistic.py`` under plain mpirun, and their weights are compared with
scikit-learn's. The allocation has four simulated hosts with two slots each. With ``spares``, there are six shards of
the data and two idle slots. With ``eight``, there are eight shards for each slot. A shard is a task of the graph.
``gigabyte`` is ``spares`` with 1 GB of further state, of which each step changes another hundredth.

The machine lacks the cores for this, so each shard also sleeps, in both programs, until a step takes 30 ms. The event
comes after a third of the steps. A slow host takes twice as long from then on. All processes of a silent host stop.

The graph has ``balance=True``. The handwritten program gets the best case: it calls ``np.save`` at Young's interval for
one failure in the run, and is launched again at once, on all slots that are left. A watchdog notices a silent host
after as long as the graph's lease. Nothing notices a slow host.

The time runs from the first launch to the result. The memory is the peak of the summed PSS of all processes, including
etcd, the keepers and shared memory. The programs alternate.
"""

import argparse
import contextlib
import math
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from pathlib import Path

import numpy as np

STEPS, RATE, DECAY, STEP_S = 360, 0.5, 0.1, 0.03
SLOTS, SLOTS_PER_HOST, EVENT_STEP = 8, 2, STEPS // 3
SHARDS = {"spares": 6, "eight": 8 * SLOTS, "gigabyte": 6}
FAULTS = {"none": "", "rank": "kill rank=2", "host": "kill-host host=1", "silent": "", "slow": ""}
LOSSES, LEASE_S = ("rank", "host", "silent"), 3.0


# ---- the programs ----


def ballast(layout):
    """Return the further state of one shard."""
    return np.random.default_rng(0).random((100, 10**9 // 800 // SHARDS[layout] if layout == "gigabyte" else 0))


def gradient(x, y, more, w, step, shards):
    """Return the gradient of one shard, in the time that it stands for."""
    more[step % 100] += 1
    host = int(os.environ["OMPI_COMM_WORLD_RANK"]) // SLOTS_PER_HOST
    is_slow = os.environ["EVENT"] == "slow" and host == 1 and step >= EVENT_STEP
    time.sleep(STEP_S / math.ceil(shards / SLOTS) * (2 if is_slow else 1))
    return x.T @ (1 / (1 + np.exp(-x @ w)) - y)


def note_first_step():
    with contextlib.suppress(FileExistsError), open("began", "x") as file:
        file.write(str(time.time()))


def as_graph(layout):
    import taskgraph as tg

    x, y, shards = np.load("x.npy"), np.load("y.npy"), SHARDS[layout]

    class Learner(tg.Task):
        def init(self, framework):
            self.x, self.y = x[framework.task_id :: shards], y[framework.task_id :: shards]
            self.w, self.more = np.zeros(x.shape[1]), ballast(layout) + framework.task_id

        def set_epoch(self, ctx, epoch):
            total = ctx.allreduce("gradient")
            ctx.compose(self.differentiate, outs=total)
            ctx.compose(self.descend, ins=total)

        def differentiate(self, ins, outs):
            if self.ctx.epoch == 0:
                note_first_step()
            if self.ctx.epoch == EVENT_STEP:
                Path("due").touch()
            outs[0].put(gradient(self.x, self.y, self.more, self.w, self.ctx.epoch, shards))

        def descend(self, ins, outs):
            self.w -= RATE * (ins[0].get() / len(x) + DECAY * self.w)

        def exit(self):
            return self.w

    job = tg.Job("logistic", shards, epochs=STEPS, balance=True)
    job.set_task_builder(lambda task_id: Learner())
    status = job.start()
    if job.is_main:
        np.save("result.npy", job.results[0])
    sys.exit(status)


def save(name, array):
    with open(f"{name}.new", "wb") as file:
        np.save(file, array)
        file.flush()
        os.fsync(file.fileno())
    os.replace(f"{name}.new", f"{name}.npy")


def by_hand(layout):
    from mpi4py.MPI import COMM_WORLD as comm

    x, y, every, shards = np.load("x.npy"), np.load("y.npy"), int(os.environ["EVERY"]), SHARDS[layout]
    w, first, total, is_large = np.zeros(x.shape[1]), 0, np.empty(x.shape[1]), layout == "gigabyte"
    if is_relaunch := Path("checkpoint.npy").exists():
        saved = np.load("checkpoint.npy")
        w, first = saved[:-1], int(saved[-1])
    own = {
        shard: np.load(f"more{shard}.{first // every % 2}.npy") if first and is_large else ballast(layout) + shard
        for shard in range(comm.rank, shards, comm.size)
    }
    comm.Barrier()
    note_first_step()
    for step in range(first, STEPS):
        if step % every == 0 and (step > first or not is_relaunch):
            if is_large and step:
                for shard, more in own.items():
                    save(f"more{shard}.{step // every % 2}", more)
                comm.Barrier()
            if comm.rank == 0:
                save("checkpoint", np.append(w, step))
        is_due = step == EVENT_STEP // every * every + every // 2  # it loses the mean, half an interval
        if is_due and comm.rank == 2 and os.environ["EVENT"] in LOSSES and not is_relaunch:
            time.sleep(LEASE_S * (os.environ["EVENT"] == "silent"))
            os.kill(os.getpid(), signal.SIGKILL)  # mpirun ends the others
        parts = (gradient(x[at::shards], y[at::shards], more, w, step, shards) for at, more in own.items())
        comm.Allreduce(sum(parts), total)
        w -= RATE * (total / len(x) + DECAY * w)
    if comm.rank == 0:
        np.save("result.npy", w)


# ---- the measurement ----


def launch(program, layout, ranks, env):
    """Run one mpirun. Return its status and its peak memory in bytes."""
    import psutil

    from taskgraph.testing import leftovers, mpirun

    marker, peak, stopped, deadline = uuid.uuid4().hex, 0, [], time.monotonic() + 300
    command = mpirun.command(ranks, [str(Path(__file__).resolve()), "--program", program, "--layouts", layout])
    with open("log", "a") as log:
        job = subprocess.Popen(command, env=env | {leftovers.MARKER: marker}, stdin=subprocess.DEVNULL, stderr=log)
    is_silent, look_at = program == "graph" and env["EVENT"] == "silent", 0
    while job.poll() is None:
        if time.monotonic() > deadline:
            job.terminate()
        if is_silent and Path("due").exists():
            is_silent, stopped = False, silence(job.pid, marker)
        if stopped and Path("result.npy").exists():
            for process in stopped:
                with contextlib.suppress(psutil.Error):
                    process.kill()
            stopped = []
        if time.monotonic() > look_at:
            look_at, found = time.monotonic() + 2, leftovers.processes(marker)
            with contextlib.suppress(psutil.Error):
                peak = max(peak, sum(psutil.Process(one.pid).memory_full_info().pss for one in found))
        with contextlib.suppress(subprocess.TimeoutExpired):
            job.wait(0.1)
    return job.returncode, peak


def silence(launcher, marker):
    """Stop the ranks and the keeper of the second host, and return them."""
    import psutil

    from taskgraph.core.engine.keeper.guard import find_keepers
    from taskgraph.core.rank.start.inheritance import all_directories
    from taskgraph.core.system.user_directory import shared_memory
    from taskgraph.testing import leftovers

    found = [psutil.Process(one.pid) for one in leftovers.processes(marker)]
    found = [one for one in found if one.environ().get("OMPI_COMM_WORLD_RANK") in ("2", "3")]
    for directory, spec in all_directories(shared_memory()):
        if spec.ranks == (2, 3) and launcher in [one.pid for one in spec.launcher]:
            found += [psutil.Process(one.pid) for one in find_keepers(directory)]
    for process in found:
        process.suspend()
    return found


def measure(program, layout, event, every, right):
    """Return the seconds to the result, those to the first step, and the peak memory in MB."""
    for name in "began", "due", "checkpoint.npy", "result.npy", "log":
        Path(name).unlink(missing_ok=True)
    env = os.environ | {"EVENT": event, "EVERY": str(every), "OMPI_MCA_mpi_yield_when_idle": "1"}
    began = time.time()
    if program == "graph":
        env |= {"TASKGRAPH_RANKS_PER_HOST": str(SLOTS_PER_HOST)}
        env |= {"TASKGRAPH_FAULTS": f"{FAULTS[event]} epoch={EVENT_STEP}"} if FAULTS[event] else {}
        status, peak = launch(program, layout, SLOTS, env)
    else:
        status, peak = launch(program, layout, min(SHARDS[layout], SLOTS), env)
        if event in LOSSES:
            slots = SLOTS if event == "rank" else SLOTS - SLOTS_PER_HOST
            status, _ = launch(program, layout, min(SHARDS[layout], slots), env)
    if status and not (event == "silent" and Path("result.npy").exists()):  # mpirun reports the stopped processes
        sys.exit(f"{program} has failed:\n{Path('log').read_text()}")
    np.testing.assert_allclose(np.load("result.npy"), right, atol=1e-6)
    return Path("result.npy").stat().st_mtime - began, float(Path("began").read_text()) - began, peak / 1e6


def prepare():
    """Write the data, and return scikit-learn's weights."""
    from sklearn.datasets import load_breast_cancer
    from sklearn.linear_model import LogisticRegression
    from sklearn.preprocessing import scale

    x, y = load_breast_cancer(return_X_y=True)
    np.save("x.npy", x := scale(x))
    np.save("y.npy", y)
    return LogisticRegression(fit_intercept=False, tol=1e-10).fit(x, y, sample_weight=1 / (DECAY * len(x))).coef_[0]


def interval(layout):
    """Return Young's interval between two checkpoints, in steps."""
    more, files, began = ballast(layout), SHARDS[layout] if layout == "gigabyte" else 1, time.monotonic()
    for file in range(3 * files):
        save(f"more{file % files}.0", more)
    save_s = (time.monotonic() - began) / 3
    return max(round(math.sqrt(2 * save_s * STEPS * STEP_S) / STEP_S), 1)


def compare(layout, options, right):
    """Print a line for each event."""
    figures, stepping_s, every = {}, {}, interval(layout)
    print(f"{layout}: the handwritten program saves every {every} steps", flush=True)
    for event in options.events:
        runs = {"graph": [], "by-hand": []}
        for program in list(runs) * options.rounds:
            runs[program].append(measure(program, layout, event, every, right))
        parts = []
        for program, found in runs.items():
            totals, starts, peaks = zip(*found, strict=True)
            stepping_s[program, event] = statistics.median(totals) - statistics.median(starts)
            parts.append(
                f"{program} {statistics.median(totals):.1f} s, from {min(totals):.1f} to {max(totals):.1f} "
                f"({statistics.median(starts):.1f} s to start), {max(peaks):.0f} MB"
            )
        graph, hand = (statistics.median(total for total, *_ in found) for found in runs.values())
        after_start = stepping_s["graph", event] / stepping_s["by-hand", event]
        figures[event] = {"time": round(graph / hand, 2), "after_start": round(after_start, 2)}
        print(f"{layout}, {event}: {'; '.join(parts)}; ratio {graph / hand:.2f}, {after_start:.2f} after the start")
    return figures


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=5, help="how often each job runs")
    parser.add_argument("--layouts", nargs="+", choices=SHARDS, default=list(SHARDS))
    parser.add_argument("--events", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--program", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.program:
        return (as_graph if options.program == "graph" else by_hand)(options.layouts[0])

    from launch import report

    with tempfile.TemporaryDirectory() as home, contextlib.chdir(home):
        right = prepare()
        figures = {layout: compare(layout, options, right) for layout in options.layouts}
    return report(figures)


if __name__ == "__main__":
    main()
