"""What a graph gains over mpi4py with checkpoints by hand, when a rank is killed, a host is lost, or a host is slow.

    python benchmarks/gain.py [--rounds 2] [--layouts spares eight] [--events none rank host slow]

Both programs train the model of ``examples/logistic.py`` under plain mpirun, and their weights are compared with
scikit-learn's. The allocation has four simulated hosts with two slots each. With ``spares``, there are six shards of
the data and two idle slots. With ``eight``, there are eight shards for each slot. A shard is a task of the graph.

The machine lacks the cores for this, so each shard also sleeps, in both programs, until a step takes 30 ms. The event
comes after a third of the steps. A slow host takes twice as long from then on.

The graph has ``backups=1`` and ``balance=True``. The handwritten program gets the best case: it calls ``np.save`` at
Young's interval for one failure in the run, and is launched again at once, on all slots that are left. It does not
notice a slow host. The state is tiny, so neither snapshots nor checkpoints cost much.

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

STEPS, RATE, DECAY, STEP_S = 600, 0.5, 0.1, 0.03
SLOTS, SLOTS_PER_HOST, EVENT_STEP = 8, 2, STEPS // 3
SHARDS = {"spares": 6, "eight": 8 * SLOTS}
FAULTS = {"none": "", "rank": "kill rank=2", "host": "kill-host host=1", "slow": ""}


# ---- the programs ----


def gradient(x, y, w, step, shards):
    """Return the gradient of one shard, in the time that it stands for."""
    host = int(os.environ["OMPI_COMM_WORLD_RANK"]) // SLOTS_PER_HOST
    is_slow = os.environ["EVENT"] == "slow" and host == 1 and step >= EVENT_STEP
    time.sleep(STEP_S / math.ceil(shards / SLOTS) * (2 if is_slow else 1))
    return x.T @ (1 / (1 + np.exp(-x @ w)) - y)


def note_first_step():
    with contextlib.suppress(FileExistsError), open("began", "x") as file:
        file.write(str(time.time()))


def as_graph(shards):
    import taskgraph as tg

    x, y = np.load("x.npy"), np.load("y.npy")

    class Learner(tg.Task):
        def init(self, framework):
            self.x, self.y = x[framework.task_id :: shards], y[framework.task_id :: shards]
            self.w = framework.protect("w", np.zeros(x.shape[1]))

        def set_epoch(self, ctx, epoch):
            total = ctx.allreduce("gradient")
            ctx.compose(self.differentiate, outs=total)
            ctx.compose(self.descend, ins=total)

        def differentiate(self, ins, outs):
            if self.ctx.epoch == 0:
                note_first_step()
            outs[0].put(gradient(self.x, self.y, self.w, self.ctx.epoch, shards))

        def descend(self, ins, outs):
            self.w -= RATE * (ins[0].get() / len(x) + DECAY * self.w)

        def exit(self):
            return self.w

    job = tg.Job("logistic", shards, epochs=STEPS, backups=1, balance=True)
    job.set_task_builder(lambda task_id: Learner())
    status = job.start()
    if job.is_main:
        np.save("result.npy", job.results[0])
    sys.exit(status)


def save(w, step):
    with open("new.npy", "wb") as file:
        np.save(file, np.append(w, step))
        file.flush()
        os.fsync(file.fileno())
    os.replace("new.npy", "checkpoint.npy")


def by_hand(shards):
    from mpi4py.MPI import COMM_WORLD as comm

    x, y, every = np.load("x.npy"), np.load("y.npy"), int(os.environ["EVERY"])
    w, first, total = np.zeros(x.shape[1]), 0, np.empty(x.shape[1])
    if Path("checkpoint.npy").exists():
        saved = np.load("checkpoint.npy")
        w, first = saved[:-1], int(saved[-1])
    own = [(x[shard::shards], y[shard::shards]) for shard in range(comm.rank, shards, comm.size)]
    comm.Barrier()
    note_first_step()
    for step in range(first, STEPS):
        if step % every == 0 and comm.rank == 0:
            save(w, step)
        if step == EVENT_STEP + every // 2 and comm.rank == 2 and FAULTS[os.environ["EVENT"]] and not first:
            os.kill(os.getpid(), signal.SIGKILL)  # mpirun ends the others
        comm.Allreduce(sum(gradient(*shard, w, step, shards) for shard in own), total)
        w -= RATE * (total / len(x) + DECAY * w)
    if comm.rank == 0:
        np.save("result.npy", w)


# ---- the measurement ----


def launch(program, layout, ranks, env):
    """Run one mpirun. Return its status and its peak memory in bytes."""
    import psutil

    from taskgraph.testing import leftovers, mpirun

    marker, peak, deadline = uuid.uuid4().hex, 0, time.monotonic() + 300
    command = mpirun.command(ranks, [str(Path(__file__).resolve()), "--program", program, "--layouts", layout])
    with open("log", "a") as log:
        job = subprocess.Popen(command, env=env | {leftovers.MARKER: marker}, stdin=subprocess.DEVNULL, stderr=log)
    while job.poll() is None:
        if time.monotonic() > deadline:
            job.terminate()
        with contextlib.suppress(psutil.Error):
            peak = max(peak, sum(psutil.Process(one.pid).memory_full_info().pss for one in leftovers.processes(marker)))
        with contextlib.suppress(subprocess.TimeoutExpired):
            job.wait(2)
    return job.returncode, peak


def measure(program, layout, event, every, right):
    """Return the seconds to the result, those to the first step, and the peak memory in MB."""
    for name in "began", "checkpoint.npy", "result.npy", "log":
        Path(name).unlink(missing_ok=True)
    env = os.environ | {"EVENT": event, "EVERY": str(every), "OMPI_MCA_mpi_yield_when_idle": "1"}
    began = time.time()
    if program == "graph":
        env |= {"TASKGRAPH_RANKS_PER_HOST": str(SLOTS_PER_HOST)}
        env |= {"TASKGRAPH_FAULTS": f"{FAULTS[event]} epoch={EVENT_STEP}"} if FAULTS[event] else {}
        status, peak = launch(program, layout, SLOTS, env)
    else:
        status, peak = launch(program, layout, min(SHARDS[layout], SLOTS), env)
        if FAULTS[event]:
            slots = SLOTS - SLOTS_PER_HOST if event == "host" else SLOTS
            status, _ = launch(program, layout, min(SHARDS[layout], slots), env)
    if status:
        sys.exit(f"{program} has failed:\n{Path('log').read_text()}")
    np.testing.assert_allclose(np.load("result.npy"), right, atol=1e-6)
    return Path("result.npy").stat().st_mtime - began, float(Path("began").read_text()) - began, peak / 1e6


def prepare():
    """Write the data. Return scikit-learn's weights, and Young's interval between two checkpoints, in steps."""
    from sklearn.datasets import load_breast_cancer
    from sklearn.linear_model import LogisticRegression
    from sklearn.preprocessing import scale

    x, y = load_breast_cancer(return_X_y=True)
    np.save("x.npy", x := scale(x))
    np.save("y.npy", y)
    right = LogisticRegression(C=1 / (DECAY * len(x)), fit_intercept=False, tol=1e-10).fit(x, y).coef_[0]
    began = time.monotonic()
    for step in range(20):
        save(right, step)
    save_s = (time.monotonic() - began) / 20
    return right, max(round(math.sqrt(2 * save_s * STEPS * STEP_S) / STEP_S), 1)


def compare(layout, options, every, right):
    """Print a line for each event, and the rate of failures at which the programs are equally fast."""
    figures, stepping_s = {}, {}
    for event in options.events:
        runs = {"graph": [], "by-hand": []}
        for program in list(runs) * options.rounds:
            runs[program].append(measure(program, layout, event, every, right))
        parts = []
        for program, found in runs.items():
            totals, starts, peaks = zip(*found, strict=True)
            stepping_s[program, event] = statistics.median(totals) - statistics.median(starts)
            parts.append(
                f"{program} {min(totals):.1f} to {max(totals):.1f} s "
                f"({statistics.median(starts):.1f} s to start), {max(peaks):.0f} MB"
            )
        graph, hand = (statistics.median(total for total, *_ in found) for found in runs.values())
        after_start = stepping_s["graph", event] / stepping_s["by-hand", event]
        figures[event] = {"time": round(graph / hand, 2), "after_start": round(after_start, 2)}
        print(f"{layout}, {event}: {'; '.join(parts)}; ratio {graph / hand:.2f}, {after_start:.2f} after the start")

    if {"none", "host"} <= set(options.events):
        graph, hand = (stepping_s[program, "host"] - stepping_s[program, "none"] for program in ("graph", "by-hand"))
        overhead = stepping_s["graph", "none"] / stepping_s["by-hand", "none"] - 1
        line = f"{layout}: a lost host costs the graph {graph:.1f} s, and the handwritten program {hand:.1f} s"
        if overhead > 0 and hand > graph:
            figures["break_even_s"] = round((hand - graph) / overhead)
            line += f", which wins with less than one loss in {figures['break_even_s']} s"
        print(f"{line}. The graph's steps take {100 * overhead:.1f} % longer", flush=True)
    return figures


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=2, help="how often each job runs")
    parser.add_argument("--layouts", nargs="+", choices=SHARDS, default=list(SHARDS))
    parser.add_argument("--events", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--program", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.program:
        return (as_graph if options.program == "graph" else by_hand)(SHARDS[options.layouts[0]])

    from launch import report

    with tempfile.TemporaryDirectory() as home, contextlib.chdir(home):
        right, every = prepare()
        print(f"the handwritten program saves every {every} steps", flush=True)
        figures = {layout: compare(layout, options, every, right) for layout in options.layouts}
    return report(figures)


if __name__ == "__main__":
    main()
