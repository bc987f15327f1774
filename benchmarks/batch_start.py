"""Measure how long a graph takes to reach its first epochs in a Slurm batch script with plain mpirun.

    python benchmarks/batch_start.py
    python benchmarks/batch_start.py --against /other/checkout/.venv/bin/python

The job has six ranks on three hosts of the cluster that the tests simulate, a backup and checkpoints. It runs as usual,
and without taskgraph's own Slurm step. The time is from the script's call of mpirun to the beginning of epoch 1. The
jobs alternate, and each difference is the median of the differences of the rounds. This needs root.
"""

import argparse
import shlex
import statistics
import sys
from pathlib import Path

from launch import report

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests" / "cluster"))
from lab import cluster

LIMIT_S = 120
PROGRAM = """
import sys, time
import taskgraph as tg

if sys.argv[2] == "no_step":
    from taskgraph.rank.sweeper.of_ranks import SWEEPERS
    SWEEPERS.start = lambda: None

class Idle(tg.Task):
    def init(self, framework):
        self.id = framework.task_id

    def set_epoch(self, ctx, epoch):
        if (self.id, epoch) == (0, 1):
            print(time.time() - float(sys.argv[1]))
        ctx.compose(lambda ins, outs: None)

job = tg.Job("idle", num_tasks=6, epochs=3, backups=1, checkpoint=sys.argv[1])
job.set_task_builder(lambda task_id: Idle())
sys.exit(job.start())
"""
SCRIPT = """#!/bin/bash
#SBATCH --nodes=3 --ntasks-per-node=2 --output=seconds --error=errors
export OMPI_MCA_mpi_yield_when_idle=1
mpirun --allow-run-as-root --bind-to none -n 6 {python} idle.py "$(date +%s.%N)" {name}
"""


def start_s(lab, name, python):
    """Run a job, and return the seconds until its epoch 1."""
    script = lab.directory / "job.sh"
    script.write_text(SCRIPT.format(python=shlex.quote(python), name=name))
    job = lab.submit(script, f"--chdir={lab.directory}")
    lab.wait_for(lambda: lab.state(job) in ("COMPLETED", "FAILED"), "the job ends", LIMIT_S)
    if lab.state(job) == "FAILED":
        sys.exit((lab.directory / "errors").read_text())
    return float((lab.directory / "seconds").read_text())


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--against", metavar="PYTHON", help="also measure the taskgraph of this Python")
    options = parser.parse_args()

    pythons = {"usual": sys.executable, "no_step": sys.executable}
    if options.against:
        pythons["other"] = options.against
    times = {name: [] for name in pythons}
    with cluster(3) as lab:
        (lab.directory / "idle.py").write_text(PROGRAM)
        for name, python in pythons.items():  # fills the caches of files and of bytecode
            start_s(lab, name, python)
        for _ in range(options.rounds):
            for name, python in pythons.items():
                times[name].append(start_s(lab, name, python))

    usual = times.pop("usual")
    figures = {"start_s": round(statistics.median(usual), 2)}
    print(f"the job reaches epoch 1 after {figures['start_s']} s")
    for name, rounds in times.items():
        delays = [ours - its for ours, its in zip(usual, rounds, strict=True)]
        delay, ratio = statistics.median(delays), statistics.median(usual) / statistics.median(rounds)
        print(f"over {name}: {ratio:.2f}, or {delay:+.2f} s ({min(delays):+.2f} to {max(delays):+.2f})")
        figures[f"later_than_{name}_s"] = round(delay, 2)
    report(figures)


if __name__ == "__main__":
    main()
