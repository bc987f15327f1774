"""Show where the time of a short step goes, as a graph and in plain mpi4py.

    python benchmarks/phases.py
    python benchmarks/phases.py --transport tcp --tasks 8
    STEPS=100000 python benchmarks/phases.py --constants 256
    python benchmarks/phases.py --against /other/checkout/.venv/bin/python

The step is that of a small solver: a halo, and three pieces of work with an all-reduce between each two. There are two
ranks on two simulated hosts, with one backup. With ``--tasks``, the graph divides the rows of each rank among several
tasks, while mpi4py keeps them in one array. `phases_step.py` reads the clock between the phases. The
side "attributes" is the graph without ``protect``.

Each round runs all sides, in an order that rotates. A cell is the median of the rounds' means, in microseconds, and a
ratio is the median of the rounds' ratios. A phase that waits for the other rank includes the time by which that is
late, so the machine has to be quiet.
"""

import argparse
import os
import sys
from pathlib import Path

import numpy as np
from launch import report
from wire import TRANSPORTS, output_of

STEP = str(Path(__file__).with_name("phases_step.py"))


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=7, help="(%(default)s)")
    parser.add_argument("--transport", choices=TRANSPORTS, default="memory", help="(%(default)s)")
    parser.add_argument("--tasks", type=int, choices=(1, 2, 4, 8, 16), default=1, help="on each rank (%(default)s)")
    parser.add_argument("--constants", type=int, default=0, metavar="MIB", help="that each rank's tasks hold")
    parser.add_argument("--against", metavar="PYTHON", type=os.path.abspath, help="the Python of another checkout")
    options = parser.parse_args()

    def graph(python, lookahead=0, protects=1):
        return [python, STEP, *map(str, (options.tasks, lookahead, protects, options.constants))]

    programs = {"mpi4py": [sys.executable, STEP]}
    for prefix, python in [("", sys.executable), *([("other ", options.against)] if options.against else [])]:
        programs[f"{prefix}graph"] = graph(python)
        programs[f"{prefix}lookahead"] = graph(python, lookahead=16)
    programs["attributes"] = graph(sys.executable, protects=0)
    sides, rounds = list(programs), []
    for number in range(options.rounds):
        order = sides[number % len(sides) :] + sides[: number % len(sides)]
        rounds.append({side: output_of(options.transport, programs[side]) for side in order})

    print(" " * 20, *(f"{side:>15}" for side in sides))
    for phase in rounds[0]["mpi4py"]:
        print(f"{phase:20}", *(f"{np.median([runs[side][phase] for runs in rounds]):15.1f}" for side in sides))
    ratios = {}
    for phase in "step", "all-reduces":
        each = {side: [runs[side][phase] / runs["mpi4py"][phase] for runs in rounds] for side in sides}
        ratios[phase] = {side: round(float(np.median(each[side])), 2) for side in sides[1:]}
        print(f"{f'ratio, {phase}':36}", *(f"{ratio:15.2f}" for ratio in ratios[phase].values()))
        print(f"{'... range':36}", *(f"{f'{min(each[s]):.2f} to {max(each[s]):.2f}':>15}" for s in sides[1:]))
    report(ratios)


if __name__ == "__main__":
    main()
