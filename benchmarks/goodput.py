"""Goodput: the time of a job without failures over its time with a kill every 40 s. 2 ranks, side by side in one run.

python benchmarks/goodput.py [SECONDS] [run] [steps] [by-hand] [torchrun]

A step computes on 8 MB of state for 20 ms of processor time, so that the drift of a machine's speed cancels out, and
then sums over the ranks. The job has as many steps as fit into SECONDS (240). Times count from its first step to its
last. The time without failures is that of plain mpi4py, measured over an eighth of the steps. The ranks are killed in
turn, from outside, first after 20 s. The programs with restart code of their own write a checkpoint every 5 s.

Apart from snapshots, the overhead comes from taskgraph's other processes and threads, if they have no core of their
own. On two cores `tg.run` gains nothing over `tg.steps`, because its replacement ranks start on the survivor's core.
"""

import itertools
import os
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import numpy as np

STEP_S, EVERY_S, CHECKPOINT_STEPS, PRINT_STEPS = 0.02, 40, 250, 10
MPIRUN = ["mpirun", "--allow-run-as-root", "--oversubscribe", "-n", "2", sys.executable]
TASKGRAPH = [sys.executable, "-m", "taskgraph", "run", "-n", "2"]
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--nproc-per-node", "2", "--local-addr", "127.0.0.1"]
WAYS = {
    "run": ("tg.run", TASKGRAPH, 0.95),
    "steps": ("tg.steps", TASKGRAPH, 0.9),
    "by-hand": ("mpirun again, from a checkpoint by hand", MPIRUN, None),
    "torchrun": ("torchrun, from a checkpoint by hand", [*TORCHRUN, "--max-restarts", "100"], None),
}


# ---- the programs ----


def compute(u, rank, step, total):
    if step % PRINT_STEPS == 0:
        print(f"at {rank} {step} {os.getpid()} {time.time()}\n", end="", flush=True)
    until, block = time.thread_time() + STEP_S, u[step % len(u)]
    while time.thread_time() < until:
        np.cos(block)
    block += total(block[0]) / 4


def protected(comm, steps, count):
    u = np.ones((100, 10_000))
    for step in steps(count):
        compute(u, comm.rank, step, comm.allreduce)


def by_hand(rank, total, count):
    u, first = np.ones((100, 10_000)), 0
    if Path("newest").exists():
        first = int(Path("newest").read_text())
        u = np.load(f"{rank}.{first // CHECKPOINT_STEPS % 2}.npy")
    for step in range(first, count):
        if step % CHECKPOINT_STEPS == 0 and step > first:
            np.save(f"{rank}.{step // CHECKPOINT_STEPS % 2}.npy", u)
            total(0.0)
            if rank == 0:
                Path("newest.new").write_text(str(step))
                os.replace("newest.new", "newest")
        compute(u, rank, step, total)


def under_torchrun(count):
    import torch
    import torch.distributed as dist

    def total(value):
        dist.all_reduce(tensor := torch.tensor(value))
        return float(tensor)

    store, rank, size = next(dist.rendezvous("env://"))  # it still has the addresses of the last attempt
    store = dist.PrefixStore(os.environ["TORCHELASTIC_RESTART_COUNT"], store)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=size)
    by_hand(rank, total, count)


def program(way, count):
    if way == "torchrun":
        return under_torchrun(count)
    if way == "run":
        import taskgraph as tg

        return tg.run(lambda comm: protected(comm, comm.steps, count), name="goodput")
    from mpi4py.MPI import COMM_WORLD

    if way == "steps":
        import taskgraph as tg

        return protected(COMM_WORLD, tg.steps, count)
    if way == "plain":
        return protected(COMM_WORLD, range, count)
    return by_hand(COMM_WORLD.rank, COMM_WORLD.allreduce, count)


# ---- the measurement ----


def measure(launcher, way, count, kills):
    """Run a job. Return the steps of rank 0 with their times, the times of the kills, and all other output."""
    steps, killed, said, pids = [], [], [], {}
    environ = {**os.environ, "OMP_NUM_THREADS": "1", "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    command = [*launcher, str(Path(__file__).resolve()), "--program", way, str(count)]
    with tempfile.TemporaryDirectory() as home:
        for _ in range(kills + 1 if way == "by-hand" else 1):
            pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            with subprocess.Popen(command, cwd=home, env=environ, text=True, **pipes) as job:
                limit = threading.Timer(60 + 4 * count * STEP_S, job.kill)
                limit.start()
                for line in job.stdout:
                    if (match := re.fullmatch(r"at (\d) (\d+) (\d+) (\S+)\n", line)) is None:
                        said.append(line)
                        continue
                    pids[int(match[1])] = int(match[3])
                    steps += [(int(match[2]), float(match[4]))] if match[1] == "0" else []
                    if steps and len(killed) < kills and time.time() > steps[0][1] + EVERY_S * (len(killed) + 0.5):
                        os.kill(pids[1 - len(killed) % 2], signal.SIGKILL)
                        killed.append(time.time())
                limit.cancel()
            if not job.returncode:
                return steps, killed, "".join(said)
    sys.exit(f"{way} has failed:\n{''.join(said)}")


def step_s(steps):
    return (steps[-1][1] - steps[0][1]) / (steps[-1][0] - steps[0][0])


def calm_step_s(steps, killed):
    """Return the mean time of a step, leaving out a quarter of the time behind each kill."""
    calm = [
        (then[0] - first[0], then[1] - first[1])
        for first, then in itertools.pairwise(steps)
        if not any(at - 1 < then[1] and first[1] < at + EVERY_S / 4 for at in killed)
    ]
    return sum(seconds for _, seconds in calm) / sum(count for count, _ in calm)


def main(words):
    from launch import report

    seconds = next((int(word) for word in words if word.isdigit()), 240)
    count = round(seconds / STEP_S) // PRINT_STEPS * PRINT_STEPS + 1
    plain_s = step_s(measure(MPIRUN, "plain", count // 8, 0)[0])
    print(f"without failures: {1000 * plain_s:.2f} ms a step, {count - 1} steps")
    figures = {}
    for way in [word for word in words if word in WAYS] or WAYS:
        name, launcher, aim = WAYS[way]
        steps, killed, said = measure(launcher, way, count, seconds // EVERY_S)
        first_s = step_s([one for one in steps if one[1] < killed[0]])
        last_s = step_s([one for one in steps if one[1] > steps[-1][1] - EVERY_S / 4])
        lost_s = (step_s(steps) - calm_step_s(steps, killed)) * (count - 1)
        goodput, each_s, last = plain_s / step_s(steps), lost_s / len(killed), last_s / first_s
        found = {"goodput": goodput, "lost_s_each": each_s, "first_steps": first_s / plain_s, "last_steps": last}
        line = f"{name}: goodput {goodput:.3f}{f' (aim {aim})' if aim else ''}, {each_s:.2f} s lost by each kill, "
        line += f"first steps {first_s / plain_s:.3f} times the plain ones, last ones {last:.3f} times these (aim 1.05)"
        if closing := re.search(r"(\S+) s of time lost", said):
            found["closing_line"] = float(closing[1]) / lost_s
            line += f", closing line {found['closing_line']:.2f} times the loss (aim 0.8 to 1.2)"
        print(line, flush=True)
        figures[way] = {key: round(value, 3) for key, value in found.items()}
    report(figures)


if __name__ == "__main__":
    if sys.argv[1:2] == ["--program"]:
        program(sys.argv[2], int(sys.argv[3]))
    else:
        main(sys.argv[1:])
