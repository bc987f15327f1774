"""Measure the CPU time of an empty job of two ranks, and compare it with the same script under plain mpirun.

    python benchmarks/start.py
    python benchmarks/start.py --against /other/checkout/.venv/bin/python

Each relaunch costs this much. It is the time of all processes: the supervisor, mpirun, the ranks, the keeper and etcd.
Both scripts import NumPy and mpi4py. The jobs alternate, so that a change in the machine's speed affects all of them.
The times are medians over the rounds, and each ratio is the median of the ratios of the rounds.

The ranks account for 70 %, the keeper and the supervisor for 11 % each, and etcd for 5 %. Unlike plain mpi4py, each
rank imports taskgraph, gRPC and protobuf, scans its objects for open files and constants, and frees all this at exit.
"""

import argparse
import ctypes
import os
import resource
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from launch import report

from taskgraph.testing import mpirun

LIMIT_S = 120
PR_SET_CHILD_SUBREAPER = 36
PLAIN = "import numpy\nfrom mpi4py import MPI\n\nfor step in range(1):\n    pass\n"
PROTECTED = "import numpy\nfrom mpi4py import MPI\n\nimport taskgraph as tg\n\nfor step in tg.steps(1):\n    pass\n"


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


def cpu_s(command, directory):
    """Run a job, and return the CPU seconds of all its processes."""
    environ = dict(os.environ)
    environ.pop("PYTHONDONTWRITEBYTECODE", None)  # else each process compiles what it imports
    before = cpu_s_of_children()
    subprocess.run(command, cwd=directory, env=environ, check=True, timeout=LIMIT_S)
    wait_for_orphans()
    return cpu_s_of_children() - before


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--against", metavar="PYTHON", help="also measure the taskgraph of this Python")
    options = parser.parse_args()

    job = ["-m", "taskgraph", "run", "-n", "2", "protected.py"]
    commands = {"taskgraph": [sys.executable, *job], "mpirun": mpirun.command(2, ["plain.py"])}
    if options.against:
        commands["other"] = [options.against, *job]
    times = {name: [] for name in commands}
    adopt_orphans()
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "plain.py").write_text(PLAIN)
        Path(directory, "protected.py").write_text(PROTECTED)
        for command in commands.values():  # fills the caches of files and of bytecode
            cpu_s(command, directory)
        for _ in range(options.rounds):
            for name, command in commands.items():
                times[name].append(cpu_s(command, directory))

    figures = {}
    print(f"{'':12}{'CPU seconds':>12}{'taskgraph over it':>20}")
    for name, rounds in times.items():
        ratio = statistics.median(ours / its for ours, its in zip(times["taskgraph"], rounds, strict=True))
        print(f"{name:12}{statistics.median(rounds):12.2f}{ratio:20.2f}")
        figures[f"{name}_cpu_s"] = round(statistics.median(rounds), 2)
        if name != "taskgraph":
            figures[f"start_over_{name}"] = round(ratio, 2)
    report(figures)


if __name__ == "__main__":
    main()
