"""Count the instructions of one epoch of several graphs in one process, and compare two checkouts.

    python benchmarks/instructions.py
    python benchmarks/instructions.py --against /other/checkout/.venv/bin/python

Times vary too much on a shared machine to show a change of a few percent, whereas Valgrind's callgrind counts the same
whatever else runs. The tasks do next to nothing, so nearly all instructions are taskgraph's. One process sends no MPI
messages and keeps no snapshots: graphs.py measures those.

Each graph runs for several windows of epochs, and its figure is that of the cheapest window. The others include work
that follows the clock, such as the audit, and Valgrind slows everything but the clock.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np
from launch import report

import taskgraph as tg

WINDOWS, EPOCHS = 12, 20
LIMIT_S = 900


class Counted(tg.Task):
    def init(self, framework):
        self.id, tasks = framework.task_id, framework.num_tasks
        self.left, self.right = (self.id - 1) % tasks, (self.id + 1) % tasks
        self.u = framework.protect("u", np.ones(8))

    def set_epoch(self, ctx, epoch):
        if self.id == 0 and epoch % EPOCHS == 0:
            os.getloadavg()  # callgrind writes its count whenever this function of libc is called
        self.compose(ctx, epoch)

    def send(self, ins, outs):
        outs[0].put(self.u)

    def receive(self, ins, outs):
        ins[0].get()


class Empty(Counted):
    def compose(self, ctx, epoch):
        ctx.compose(lambda ins, outs: None)


class Ring(Counted):
    def compose(self, ctx, epoch):
        ctx.compose(self.send, outs=ctx.outbound(self.right, 0))
        ctx.compose(self.receive, ctx.inbound(self.left, 0))


class Allreduce(Counted):
    def compose(self, ctx, epoch):
        total = ctx.allreduce("total")
        ctx.compose(self.send, outs=total)
        ctx.compose(self.receive, total)


class Effects(Ring):
    def compose(self, ctx, epoch):
        super().compose(ctx, epoch)
        ctx.on_commit(abs, epoch)
        ctx.log(loss=0.5)


GRAPHS = {"empty": (Empty, 1), "ring": (Ring, 16), "allreduce": (Allreduce, 16), "effects": (Effects, 2)}


def run_graphs():
    for name, (cls, tasks) in GRAPHS.items():
        job = tg.Job(name, tasks, epochs=WINDOWS * EPOCHS, progress="off")
        job.set_task_builder(lambda task_id, cls=cls: cls())
        assert job.start() == 0


def count(python):
    """Return the instructions of an epoch of each graph, with the taskgraph of a Python."""
    with tempfile.TemporaryDirectory() as directory:
        callgrind = ["valgrind", "--quiet", "--tool=callgrind", "--dump-before=getloadavg", "--callgrind-out-file=out"]
        command = [*callgrind, python, os.path.abspath(__file__), "--run"]
        environ = os.environ | {"PYTHONHASHSEED": "0", "OMP_NUM_THREADS": "1"}
        subprocess.run(command, cwd=directory, env=environ, check=True, timeout=LIMIT_S)
        dumps = sorted(Path(directory).glob("out.*"), key=lambda path: int(path.suffix[1:]))
        totals = [int(re.search(r"^totals: (\d+)", path.read_text(), re.MULTILINE)[1]) for path in dumps]
    cheapest = np.reshape(totals, (len(GRAPHS), WINDOWS))[:, 1:].min(axis=1)  # the first dump has the job's start
    return dict(zip(GRAPHS, (cheapest // EPOCHS).tolist(), strict=True))


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--against", metavar="PYTHON", type=os.path.abspath, help="the Python of another checkout")
    parser.add_argument("--run", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.run:
        run_graphs()
        return
    if not shutil.which("valgrind"):
        sys.exit("valgrind is not on PATH: install it, for example with 'apt-get install valgrind'")

    own, other = count(sys.executable), options.against and count(options.against)
    figures = {f"{name}_instructions": instructions for name, instructions in own.items()}
    print(f"{'graph':12}{'tasks':>6}{'instructions':>14}" + (f"{'other':>10}{'ratio':>8}" if other else ""))
    for name, (_, tasks) in GRAPHS.items():
        row = f"{name:12}{tasks:6}{own[name]:14}"
        if other:
            ratio = figures[f"{name}_over_other"] = round(own[name] / other[name], 3)
            row += f"{other[name]:10}{ratio:8.3f}"
        print(row)
    report(figures)


if __name__ == "__main__":
    main()
