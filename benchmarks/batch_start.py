"""Measure how long a graph takes to reach its first epochs in a Slurm batch script with plain mpirun.

    python benchmarks/batch_start.py
    python benchmarks/batch_start.py --against /other/checkout/.venv/bin/python

The job has six ranks on three hosts of the cluster that the tests simulate, a backup and checkpoints. It runs as usual,
and without taskgraph's own Slurm step. The times end when epoch 1 begins. One counts from the script's call of
mpirun. The other counts from the job's first decision, just before the step starts, and has much less noise.
The jobs alternate, and each difference is the median of the differences of the rounds. This needs root.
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
ORIGINS = "mpirun", "decision"
PROGRAM = """
import sys, time
import taskgraph as tg
from taskgraph.core.rank import phases

def begin(*arguments, begin=phases.begin):
    decision, phases.decided_at = begin(*arguments), time.time()
    return decision

phases.begin = begin
if sys.argv[2] == "no_step":
    from taskgraph.core.rank.sweeper.of_ranks import SWEEPERS
    SWEEPERS.start = lambda: None

class Idle(tg.Task):
    def init(self, framework):
        self.id = framework.task_id

    def set_epoch(self, ctx, epoch):
        if (self.id, epoch) == (0, 1):
            print(time.time() - float(sys.argv[1]), time.time() - phases.decided_at)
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
    """Run a job, and return the seconds until its epoch 1, by where they count from."""
    script = lab.directory / "job.sh"
    script.write_text(SCRIPT.format(python=shlex.quote(python), name=name))
    job = lab.submit(script, f"--chdir={lab.directory}")
    lab.wait_for(lambda: lab.state(job) in ("COMPLETED", "FAILED"), "the job ends", LIMIT_S)
    if lab.state(job) == "FAILED":
        sys.exit((lab.directory / "errors").read_text())
    return dict(zip(ORIGINS, map(float, (lab.directory / "seconds").read_text().split()), strict=True))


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

    usual, figures = times.pop("usual"), {}
    for origin in ORIGINS:
        print(f"from {origin}: {statistics.median(ours[origin] for ours in usual):.2f} s")
        for name, rounds in times.items():
            pairs = [(ours[origin], its[origin]) for ours, its in zip(usual, rounds, strict=True)]
            delays = [ours - its for ours, its in pairs]
            delay, ratio = statistics.median(delays), statistics.median(ours / its for ours, its in pairs)
            print(f"  over {name}: {ratio:.2f}, or {delay:+.2f} s ({min(delays):+.2f} to {max(delays):+.2f})")
            figures[f"from_{origin}_later_than_{name}_s"] = round(delay, 2)
    report(figures)


if __name__ == "__main__":
    main()
