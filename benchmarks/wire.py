"""Compare a step that only communicates with the same step in plain mpi4py, on each transport.

    python benchmarks/wire.py
    python benchmarks/wire.py --transports tcp --patterns halo:8 layers --rounds 5
    python benchmarks/wire.py --transports default      whatever the MPI on PATH chooses, such as MPICH

There are two ranks on two simulated hosts, with one backup and default options. `wire_plain.py` describes the patterns.
Each round runs mpi4py, the graph, and the graph with ``lookahead=16``, in an order that rotates, and checks that they
compute the same. The table has the median and the range of the rounds' ratios.

UCX listens on every device that it may use, so its jobs run in a network namespace.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
from pathlib import Path

from launch import report
from ucx import OWN_NETWORK, UCX

PLAIN, GRAPH = (str(Path(__file__).with_name(f"wire_{name}.py")) for name in ("plain", "graph"))
WITH_UCX = {"TASKGRAPH_UCX_RECOVERY": "1"}
TRANSPORTS = {
    "tcp": (["--mca", "pml", "ob1", "--mca", "btl", "self,tcp", "--mca", "btl_tcp_if_include", "lo"], {}),
    "memory": (["--mca", "pml", "ob1", "--mca", "btl", "self,sm"], {}),
    "ucx-tcp": (UCX, WITH_UCX | {"UCX_TLS": "tcp,self"}),
    "ucx-memory": (UCX, WITH_UCX | {"UCX_TLS": "sm,self"}),
    "default": ([], {}),
}
PATTERNS = [
    *(f"halo:{nbytes}" for nbytes in (8, 2048, 8192, 16384, 65536, 1 << 19, 1 << 22)),
    *("cg:8192", f"lent:{1 << 26}", f"dict:{1 << 26}"),
    *(f"sum:{nbytes}" for nbytes in (8, 8192, 65536, 1 << 20, 1 << 24)),
    "layers",
]
SOLVERS = ["solver:128", "solver:512"]
"""These compute too, and do not count in the geometric mean."""
PROGRAMS = {"mpi4py": [PLAIN], "graph": [GRAPH, "0"], "lookahead": [GRAPH, "16"]}
SIDES = list(PROGRAMS)


def output_of(transport, program):
    """Run a program on two simulated hosts, and return the JSON of its last line."""
    flags, variables = TRANSPORTS[transport]
    command = ["mpirun", *flags, "-n", "2", *program]
    env = os.environ | variables | {"TASKGRAPH_RANKS_PER_HOST": "1", "OMP_NUM_THREADS": "1"}
    prefix = OWN_NETWORK if flags is UCX else []
    done = subprocess.run(
        [*prefix, *command], env=env, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=900
    )
    if done.returncode:
        sys.exit(f"{' '.join(program)} has failed over {transport}:\n{done.stderr}")
    return json.loads(done.stdout.splitlines()[-1])


def measure(transport, side, patterns):
    """Return the seconds of a step and its result, by pattern."""
    return output_of(transport, [sys.executable, *PROGRAMS[side], *patterns])


def compare(transport, patterns, num_rounds):
    """Print the table of one transport. Return the ratios by side and pattern."""
    rounds = []
    for number in range(num_rounds):
        order = SIDES[number % 3 :] + SIDES[: number % 3]
        rounds.append({side: measure(transport, side, patterns) for side in order})

    ratios = {side: {} for side in SIDES[1:]}
    print(f"{transport:>14} {'mpi4py us':>10} {'graph':>7} {'range':>14} {'lookahead':>9} {'range':>14}")
    for name in patterns:
        if len({runs[side][name][1] for runs in rounds for side in SIDES}) > 1:
            sys.exit(f"the results of {name} differ")
        line = f"{name:>14} {1e6 * statistics.median(runs['mpi4py'][name][0] for runs in rounds):10.1f}"
        for side, width in ("graph", 7), ("lookahead", 9):
            each = [runs[side][name][0] / runs["mpi4py"][name][0] for runs in rounds]
            ratios[side][name] = round(statistics.median(each), 2)
            line += f" {ratios[side][name]:{width}.2f} {f'{min(each):.2f} to {max(each):.2f}':>14}"
        print(line)
    for of_side in ratios.values():
        counted = [ratio for name, ratio in of_side.items() if name not in SOLVERS] or of_side.values()
        of_side["geometric mean"] = round(statistics.geometric_mean(counted), 2)
    graph, ahead = (of_side["geometric mean"] for of_side in ratios.values())
    print(f"{'geometric mean':>14} {graph:18.2f} {ahead:24.2f}\n", flush=True)
    return ratios


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=3, help="(%(default)s)")
    parser.add_argument("--transports", nargs="+", choices=TRANSPORTS, default=list(TRANSPORTS)[:-1])
    parser.add_argument("--patterns", nargs="+", default=PATTERNS + SOLVERS, metavar="KIND:BYTES")
    options = parser.parse_args()
    report({transport: compare(transport, options.patterns, options.rounds) for transport in options.transports})


if __name__ == "__main__":
    main()
