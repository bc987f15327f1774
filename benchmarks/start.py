"""Measure what a graph of one epoch costs under plain mpirun, over the same program in mpi4py.

    python benchmarks/start.py
    python benchmarks/start.py --against /other/checkout/.venv/bin/python

Every launch pays this, and so does every recovery that relaunches. There are three measures:

- The CPU time of all processes: mpirun, the ranks and their waiters, the keeper and etcd.
- The system calls that name a path within the installation, counted by strace. On a parallel file system, each of them
  may be a request to a shared server.
- The wall time of each further job in one driver, over that of mpi4py's whole command.

The programs alternate, so that a change in the machine's speed affects all of them. The table has the median and the
range of the rounds' ratios.
"""

import argparse
import ctypes
import os
import resource
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import NamedTuple

from launch import report

from taskgraph.testing import mpirun

LIMIT_S = 120
PR_SET_CHILD_SUBREAPER = 36
FURTHER_JOBS = 5

PLAIN = """
import numpy as np
from mpi4py import MPI

u = np.ones(10)
u += 1
assert set(MPI.COMM_WORLD.allgather(float(u[0]))) == {2}
"""

GRAPH = """
import sys
import time

import numpy as np
import taskgraph as tg


class Part(tg.Task):
    def init(self, framework):
        self.u = framework.protect("u", np.ones(10))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.u += 1

    def exit(self):
        return float(self.u[0])


tasks, further = map(int, sys.argv[1:])
ends = []
for _ in range(1 + further):
    job = tg.Job("start", num_tasks=tasks, epochs=1, backups=1)
    job.set_task_builder(lambda task_id: Part())
    assert job.start() == 0 and set(job.results) == {2}
    ends.append(time.perf_counter())
if job.is_main and further:
    print((ends[-1] - ends[0]) / further)
"""

INSTALLATION = "import sys, taskgraph; print(sys.prefix, sys.base_prefix, *taskgraph.__path__, sep='\\n')"


class Run(NamedTuple):
    cpu_s: float
    wall_s: float
    output: str


def adopt_orphans():
    """Become the parent of the keeper, which detaches itself. Only the time of children is counted."""
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0):
        raise OSError(ctypes.get_errno(), "prctl(PR_SET_CHILD_SUBREAPER) has failed")


def wait_for_orphans():
    deadline = time.monotonic() + LIMIT_S
    while time.monotonic() < deadline:
        try:
            pid, _ = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if not pid:
            time.sleep(0.02)
    sys.exit(f"a process of the job is still there after {LIMIT_S} s")


def cpu_s_of_children():
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def run(command):
    used, began = cpu_s_of_children(), time.perf_counter()
    output = subprocess.check_output(command, text=True, timeout=LIMIT_S)
    wall_s = time.perf_counter() - began
    wait_for_orphans()
    return Run(cpu_s_of_children() - used, wall_s, output)


def command(python, ranks, further=0):
    """Return the command of the graph with this Python, or that of the plain program for None."""
    launcher = [*mpirun.launcher().line_start(ulfm=False), "-n", str(ranks)]
    if python is None:
        return [*launcher, sys.executable, "plain.py"]
    return [*launcher, python, "graph.py", str(ranks), str(further)]


def cpu_s(ranks, python):
    return run(command(python, ranks)).cpu_s


def path_calls(python):
    roots = {sys.prefix, *run([python or sys.executable, "-c", INSTALLATION]).output.splitlines()}
    run(["strace", "--follow-forks", "--trace=%file", "--output=calls", *command(python, 2)])
    calls = Path("calls").read_text().splitlines()
    return sum(any(f'"{root}' in call for root in roots) for call in calls)


def further_job_s(python):
    done = run(command(python, 2, FURTHER_JOBS))
    return done.wall_s if python is None else float(done.output)


def compare(name, measure, pythons, rounds):
    """Print a row for each Python, and return their figures."""
    values = {python: [] for python in (None, *pythons.values())}
    for _ in range(rounds):
        for python, measured in values.items():
            measured.append(measure(python))
    figures = {}
    for checkout, python in pythons.items():
        ratios = [graph / plain for graph, plain in zip(values[python], values[None], strict=True)]
        graph, plain, ratio = map(statistics.median, (values[python], values[None], ratios))
        print(f"{name:16}{checkout:10}{graph:10.2f}{plain:10.2f}{ratio:8.2f}  {min(ratios):.2f} to {max(ratios):.2f}")
        figures[f"{name}_{checkout}_over_mpi4py"] = round(ratio, 2)
    return figures


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--against", metavar="PYTHON", type=os.path.abspath, help="the Python of another checkout")
    options = parser.parse_args()
    pythons = {"this": sys.executable} | ({"other": options.against} if options.against else {})

    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # else each process compiles what it imports
    os.environ.update(PRTE_MCA_rmaps_default_mapping_policy=":oversubscribe")
    adopt_orphans()
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        Path("plain.py").write_text(PLAIN)
        Path("graph.py").write_text(GRAPH)
        for python in (None, *pythons.values()):  # fills the caches of files and of bytecode
            run(command(python, 2))

        print(f"{'measure':16}{'checkout':10}{'graph':>10}{'mpi4py':>10}{'ratio':>8}  range")
        figures = compare("cpu_s_2_ranks", partial(cpu_s, 2), pythons, options.rounds)
        figures |= compare("cpu_s_8_ranks", partial(cpu_s, 8), pythons, options.rounds)
        figures |= compare("further_job_s", further_job_s, pythons, options.rounds)
        if shutil.which("strace"):
            figures |= compare("path_calls", path_calls, pythons, 1)
        else:
            print("path_calls is not measured: install strace")
    report(figures)


if __name__ == "__main__":
    main()
