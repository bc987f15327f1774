"""Measure the one-way time of a channel, and compare it with mpi4py and with C for the same array.

    python benchmarks/channel.py

There are two ranks. In each epoch a value goes back and forth through a chain of processors. Then the same array goes
back and forth with Send/Recv of mpi4py, and with MPI_Send/MPI_Recv in a C loop, on a separate communicator. The three
alternate, so that a change in the machine's speed affects all of them. The clock starts once both ranks are ready:
after the first round trip for the channels, after a barrier for the others. The times are medians over the rounds, and
each ratio is the median of the ratios of the rounds.

Python's call overhead dominates small values, as in mpi4py. From 4 to 16 KiB a channel beats C, because it sends chunks
that need no handshake. Above that, the copy in `put` adds time.
"""

import argparse
import ctypes
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
from launch import as_ranks, report

import taskgraph as tg

SIZES = [8, 64, 512, 2048, 4096, 8192, 16384, 65536, 1 << 18, 1 << 20, 1 << 22, 1 << 24, 1 << 26]
LONG = [nbytes for nbytes in SIZES if nbytes > 16384]
"""Sizes that are also measured with ``copy=False`` ("lent"), and with an array made for each message ("new")."""

WARM_UP = 3


def trips_for(nbytes):
    """Return the number of round trips in an epoch. It is small because each trip needs its own channels."""
    return 10 if nbytes < 65536 else 3


def compiled(directory):
    """Return the C loop, compiled with the installed MPI."""
    library = Path(directory) / "pingpong.so"
    source = Path(__file__).with_name("pingpong.c")
    subprocess.run(["mpicc", "-O2", "-shared", "-fPIC", "-o", library, source], check=True, timeout=120)
    loop = ctypes.CDLL(str(library)).pingpong
    loop.restype = ctypes.c_double
    loop.argtypes = [ctypes.c_void_p, ctypes.c_int, ctypes.c_int, ctypes.c_void_p, ctypes.c_long, ctypes.c_long]
    return loop


def rounds_for(nbytes, most):
    """Return the number of epochs to measure: fewer for large values."""
    return int(np.clip((1 << 28) / nbytes, 8, most))


def plan(rounds, sizes):
    """Return for each epoch the number of bytes to send, and how."""
    rows = [(nbytes, "") for nbytes in sizes or SIZES]
    rows += [] if sizes else [(nbytes, how) for how in ("lent", "new") for nbytes in LONG]
    return [row for row in rows for _ in range(rounds_for(row[0], rounds))]


class Player(tg.Task):
    """One of two tasks that send a value back and forth."""

    def __init__(self, comm, loop, epochs):
        self.comm, self.loop = comm, loop
        self.plan = epochs

    def init(self, framework):
        self.me, self.other = framework.task_id, 1 - framework.task_id
        self.seconds = tg.scratch({row: [] for row in self.plan})

    def set_epoch(self, ctx, epoch):
        self.row = self.nbytes, self.how = self.plan[epoch]
        self.trips = trips_for(self.nbytes)
        self.array = np.zeros(self.nbytes, dtype=np.uint8)
        # Not in a processor: a short value may be held back for others, while its receiver waits in the barrier.
        self.plain = self.with_mpi4py(np.ones_like(self.array)), self.with_c(np.ones_like(self.array))
        hops = 2 + 2 * self.trips
        if self.me == 0:
            ctx.compose(self.serve, outs=ctx.outbound(1, 0))
            ctx.compose(self.start, ctx.inbound(1, 1), ctx.outbound(1, 2))
        for hop in range(3 if self.me == 0 else 0, hops - 1, 2):
            ctx.compose(self.play, ctx.inbound(self.other, hop), ctx.outbound(self.other, hop + 1))
        if self.me == 0:
            ctx.compose(self.finish, ctx.inbound(1, hops - 1))

    def serve(self, ins, outs):
        if self.how == "new":
            outs[0].put(self.array.copy())
        else:
            outs[0].put(self.array, copy=self.how != "lent")

    def start(self, ins, outs):
        self.started = time.perf_counter()
        self.play(ins, outs)

    def play(self, ins, outs):
        ins[0].get()
        self.serve(ins, outs)

    def finish(self, ins, outs):
        ins[0].get()
        self.seconds[self.row].append(((time.perf_counter() - self.started) / (2 * self.trips), *self.plain))

    def with_mpi4py(self, buffer):
        new = self.how == "new"
        self.comm.Barrier()
        start = time.perf_counter()
        for _ in range(self.trips):
            if self.me == 0:
                self.comm.Send(buffer.copy() if new else buffer, 1)
                self.comm.Recv(buffer, 1)
            else:
                self.comm.Recv(buffer, 0)
                self.comm.Send(buffer.copy() if new else buffer, 0)
        return (time.perf_counter() - start) / (2 * self.trips)

    def with_c(self, buffer):
        from mpi4py import MPI

        self.comm.Barrier()
        comm = MPI._addressof(self.comm)
        return self.loop(comm, self.me == 0, self.other, buffer.ctypes.data, self.nbytes, self.trips)

    def exit(self):
        if self.me == 0:
            show(self.seconds)


def show(seconds):
    """Print the table, then the JSON line. The first rounds of each size are a warm-up and do not count."""
    print(f"{'bytes':>15} {'channel us':>12} {'mpi4py us':>12} {'C us':>12} {'/ mpi4py':>9} {'/ C':>9}")
    over_mpi4py, over_c, channel_us, mpi4py_us = {}, {}, {}, {}
    for (nbytes, how), rounds in seconds.items():
        name = f"{nbytes} {how}".strip()
        channel, mpi4py, floor = (statistics.median(column) for column in zip(*rounds[WARM_UP:], strict=True))
        over_mpi4py[name] = round(statistics.median(a / b for a, b, _ in rounds[WARM_UP:]), 3)
        over_c[name] = round(statistics.median(a / c for a, _, c in rounds[WARM_UP:]), 3)
        channel_us[name], mpi4py_us[name] = round(1e6 * channel, 3), round(1e6 * mpi4py, 3)
        times = "".join(f" {1e6 * value:12.2f}" for value in (channel, mpi4py, floor))
        print(f"{name:>15}{times} {over_mpi4py[name]:9.2f} {over_c[name]:9.2f}")
    ratios = {"channel_over_mpi4py": over_mpi4py, "channel_over_c": over_c}
    report(ratios | {"channel_us": channel_us, "mpi4py_us": mpi4py_us})


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=100, help="rounds of each size (%(default)s)")
    parser.add_argument("--sizes", type=int, nargs="+", help="only these numbers of bytes, and only copied")
    options = parser.parse_args()
    epochs = plan(options.rounds, options.sizes)
    as_ranks(2)

    import mpi4py

    mpi4py.rc.thread_level = "funneled"
    from mpi4py import MPI

    with tempfile.TemporaryDirectory() as directory:
        loop = compiled(directory)
    comm = MPI.COMM_WORLD.Dup()
    job = tg.Job("channel", 2, epochs=len(epochs), progress="off", waiting="spin", strict=False)  # it calls MPI
    job.set_task_builder(lambda task_id: Player(comm, loop, epochs))
    return job.start()


if __name__ == "__main__":
    sys.exit(main())
