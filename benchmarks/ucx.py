"""Measure what ``ucx_recovery`` costs a channel, over UCX's shared memory and over its TCP.

    python benchmarks/ucx.py

Each round runs `channel.py` twice on ``pml/ucx``, without the option and with it, in alternating order. The table has
the median and the range of the rounds' ratios. The last column compares a channel that has the option with mpi4py's
Send and Recv on plain ``pml/ucx``, so it includes what a channel costs on any network.

UCX listens on every device that it may use, so the jobs run in a network namespace.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
from pathlib import Path

from launch import report

from taskgraph.testing import mpirun

CHANNEL = Path(__file__).with_name("channel.py")
OWN_NETWORK = ["unshare", "-rn", sys.executable, str(Path(__file__).parents[1] / "tests/helpers/own_network.py")]
UCX = ["--mca", "pml", "ucx", "--mca", "opal_common_ucx_tls", "any", "--mca", "opal_common_ucx_devices", "any"]
SIZES = [8, 4096, 1 << 16, 1 << 20, 1 << 26]
TRANSPORTS = {"shared memory": "sm,self", "TCP": "tcp,self"}


def measure(transports, has_option):
    """Return the figures of one run of the channel's benchmark."""
    program = [str(CHANNEL), "--rounds", "100", "--sizes", *map(str, SIZES)]
    command = [*OWN_NETWORK, *mpirun.command(2, program, flags=UCX)]
    env = os.environ | {"UCX_TLS": transports, "TASKGRAPH_UCX_RECOVERY": str(int(has_option))}
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=900, check=True)
    if ("ends when one of its ranks dies" in done.stderr) == has_option:
        sys.exit(f"the job did not run in the mode that is to be measured: {done.stderr}")
    return json.loads(done.stdout.splitlines()[-1])


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=5, help="(%(default)s)")
    options, figures = parser.parse_args(), {}
    for name, transports in TRANSPORTS.items():
        rounds = []
        for number in range(options.rounds):
            runs = {has_option: measure(transports, has_option) for has_option in (number % 2 == 0, number % 2 == 1)}
            rounds.append((runs[True]["channel_us"], runs[False]["channel_us"], runs[False]["mpi4py_us"]))
        print(f"{name:>15} {'with us':>10} {'/ without':>10} {'range':>14} {'/ mpi4py':>9}")
        for size in rounds[0][0]:
            ratios = [tolerant[size] / plain[size] for tolerant, plain, _ in rounds]
            over_mpi4py = statistics.median(tolerant[size] / mpi4py[size] for tolerant, _, mpi4py in rounds)
            time_us, ratio = statistics.median(tolerant[size] for tolerant, _, _ in rounds), statistics.median(ratios)
            spread = f"{min(ratios):.2f} to {max(ratios):.2f}"
            print(f"{size:>15} {time_us:10.2f} {ratio:10.2f} {spread:>14} {over_mpi4py:9.2f}")
            figures.setdefault(name, {})[size] = round(ratio, 3)
    report({"with_over_without": figures})


if __name__ == "__main__":
    main()
