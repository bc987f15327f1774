"""What a graph costs a cluster, beside mpi4py: bytes of the busiest rank, and network latencies in series.

    python benchmarks/cluster.py                all rows
    python benchmarks/cluster.py bytes link     some of them

One machine cannot time a cluster, so up to 32 real ranks are counted instead, and counts do not depend on the load.

bytes       Open MPI's monitoring counts what each rank sends in an epoch.
latencies   `delay.c` holds each message back for 100 ms, and the time of an epoch is divided by that.
stragglers  The work is sleep, and some steps take much longer. The time of all steps, over that of mpi4py.
exchange    CPU time in one process: an exchange in which no task sends anything, over channels between all pairs.
link        Two ranks share the loopback device of a network namespace, limited to 100 Mb/s for each. Needs root.
state       The counts of `cluster_state.py`.
model       `cluster_model.py` replays the plans for 1,024 ranks. This is a model, and no measurement.

The lookahead is 16 for the latencies and 32 for the stragglers. A thousand small channels to one rank share one
message, so they cost little more than a halo exchange. On the link, copies for backups give way to values, and their
time on the network counts toward the cost of a snapshot.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import cluster_model
import cluster_state
import numpy as np
from cluster_ranks import Run
from launch import report
from traffic import MONITORING

import taskgraph as tg
from taskgraph.testing import mpirun

HERE = Path(__file__).resolve().parent
KIB, MIB = 1 << 10, 1 << 20
DELAY_S = 0.1
SLEEPING = {  # ranks that wait leave the cores to the others
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMPI_MCA_threads_pthreads_yield_strategy": "nanosleep",
    "OMPI_MCA_threads_pthreads_nanosleep_time": "500000",
}


def readings(ranks, run, *, environ=None, before=(), flags=()):
    """Run `cluster_ranks.py`. Return the readings of each rank that has survived, at the start of each epoch."""
    with tempfile.TemporaryDirectory() as home:
        environ = mpirun.environment(os.environ, Path(home)) | SLEEPING | (environ or {})
        environ["TASKGRAPH_WAITER"] = "0" if run.by_hand else "1"
        launcher = ["mpirun", "--allow-run-as-root", "--oversubscribe", "--bind-to", "none", *flags, "-n", str(ranks)]
        program = [sys.executable, str(HERE / "cluster_ranks.py"), json.dumps(run)]
        subprocess.run([*before, *launcher, *program], env=environ, cwd=home, check=True, timeout=900)
        return np.array([json.loads(path.read_text()) for path in Path(home).glob("*.json")])


def row(name, graph, other=None, against="mpi4py"):
    beside = "" if other is None else f"  {against} {other:7.2f}  ratio {graph / other:5.2f}"
    print(f"{name:72} {graph:7.3g}{beside}", flush=True)
    return {name: {"taskgraph": round(graph, 3)} | ({} if other is None else {against: round(other, 3)})}


def count_bytes():
    def most_sent(ranks, patterns, tasks=None, by_hand=False, **options):
        """Return the values that the busiest rank sends for each pattern, in the second of two epochs."""
        epochs = [patterns[0]] * 4 + [pattern for pattern in patterns for _ in range(2)] + [("halo", 8)]
        run = Run(epochs, tasks or ranks, by_hand, counts_bytes=True, options=options)
        sent = np.diff(readings(ranks, run, environ=MONITORING)).max(axis=0)
        return sent[5::2] / [size for _, size in patterns]

    allreduce, allgather, broadcast = ("allreduce", MIB), ("allgather", 64 * KIB), ("broadcast", MIB)
    graph, by_hand = (
        most_sent(32, [allreduce, allgather], by_hand=hand, ranks_per_host=8, backups=0) for hand in (False, True)
    )
    found = row("all-reduce of 1 MiB, 32 ranks on 4 hosts: arrays sent", graph[0], by_hand[0])
    found |= row("all-gather of 64 KiB, 32 ranks on 4 hosts: pieces sent", graph[1], by_hand[1])
    (on_eight,) = most_sent(8, [allreduce], by_hand=True)
    (graph,) = most_sent(8, [allreduce], 24, ranks_per_host=1, backups=0)
    found |= row("all-reduce of 1 MiB, 24 tasks on 8 ranks: arrays sent", graph, on_eight)
    (graph,) = most_sent(8, [allreduce], 32, ranks_per_host=2, backups=1, faults="kill rank=3 epoch=2")
    found |= row("all-reduce of 1 MiB, 32 tasks on 8 ranks after a death: arrays sent", graph, on_eight)
    (graph,), (by_hand,) = (
        most_sent(16, [broadcast], by_hand=hand, ranks_per_host=1, backups=0) for hand in (False, True)
    )
    return found | row("broadcast of 1 MiB, 16 ranks: arrays sent", graph, by_hand)


def count_latencies():
    def in_series(wire, ranks, patterns, by_hand, **options):
        """Return the latencies in an epoch of each pattern, over 16 epochs that follow 8 of the same."""
        epochs = [pattern for pattern in patterns for _ in range(24)] + [("halo", 8)] * 2
        run = Run(epochs, ranks, by_hand, delay_s=DELAY_S, options={"ranks_per_host": 1, "backups": 0, **options})
        began = readings(ranks, run, flags=["-x", f"LD_PRELOAD={wire}"]).mean(axis=0)
        return [(began[24 * at + 24] - began[24 * at + 8]) / 16 / DELAY_S for at in range(len(patterns))]

    halo, allreduce, burst = ("halo", 8), ("allreduce", 8), ("burst", 8000)
    with tempfile.TemporaryDirectory() as directory:
        wire = f"{directory}/delay.so"
        subprocess.run(["mpicc", "-O2", "-shared", "-fPIC", HERE / "delay.c", "-o", wire], check=True)
        graph, by_hand = (in_series(wire, 16, [halo, allreduce], hand) for hand in (False, True))
        found = row("halo exchange on 16 ranks: latencies", graph[0], by_hand[0])
        found |= row("all-reduce of 8 bytes on 16 ranks: latencies", graph[1], by_hand[1])
        graph = in_series(wire, 16, [halo, allreduce], False, lookahead=16)
        found |= row("halo exchange with a lookahead: latencies", graph[0], by_hand[0])
        found |= row("all-reduce of 8 bytes with a lookahead: latencies", graph[1], by_hand[1])
        graph = in_series(wire, 4, [halo, burst], False)
    return found | row("1,000 short channels to one rank: latencies beyond a halo's", graph[1] - graph[0])


def time_stragglers():
    def compared(name, ranks, pattern, **work):
        def seconds(by_hand, **options):
            began = readings(ranks, Run([pattern] * 201, ranks, by_hand, **work, options=options))
            return began[:, -1].max() - began[:, 0].min()

        hand_s = seconds(True)
        found = row(f"{name}: seconds", seconds(False), hand_s)
        return found | row(f"{name}, with a lookahead: seconds", seconds(False, lookahead=32), hand_s)

    found = compared("ring of 16 ranks, 3 % of steps 5 times as long", 16, ("halo", 8), work_s=0.05, late=(0.03, 5))
    return found | compared(
        "staleness 8 on 4 ranks, 1 step in 8 10 times as long", 4, ("stale", 80), work_s=0.03, late=(1 / 8, 10)
    )


class Idle(tg.Task):
    """Has nothing to say to any task, by an exchange or by a channel to each."""

    def __init__(self, by_channels, times):
        self.by_channels, self.times = by_channels, times

    def set_epoch(self, ctx, epoch):
        if ctx.task_id == 0:
            self.times.append(time.process_time())
        everyone = range(ctx.num_tasks)
        ctx.compose(self.give, outs=ctx.outbound(everyone, "x") if self.by_channels else ctx.exchange("x"))
        ctx.compose(self.take, ins=ctx.inbound(everyone, "x") if self.by_channels else ctx.exchange("x"))

    def give(self, ins, outs):
        for channel in outs:
            channel.put(None if self.by_channels else {})

    def take(self, ins, outs):
        for channel in ins:
            channel.get()


def time_exchange():
    def epoch_ms(by_channels):
        times = tg.scratch([])
        job = tg.Job("idle", 512, epochs=12, progress="off")
        job.set_task_builder(lambda task_id: Idle(by_channels, times))
        job.start()
        return 1e3 * np.median(np.diff(times)[5:])

    return row("empty exchange among 512 tasks: CPU time in ms", epoch_ms(False), epoch_ms(True), "channels")


def time_link():
    if os.geteuid():
        print("link: left out, since a network namespace needs root")
        return {}
    shape = "ip link set lo mtu 9000 up && tc qdisc add dev lo root tbf rate 200mbit burst 64k latency 20ms"
    before = ["unshare", "--net", "sh", "-c", f'{shape} && exec "$@"', "sh"]
    environ = {
        "OMPI_MCA_btl": "tcp,self",
        "OMPI_MCA_btl_tcp_if_include": "lo",
        "PATH": f"{os.environ['PATH']}:/usr/sbin",
    }

    def epochs_ms(backups):
        options = {"backups": backups, "ranks_per_host": 1}
        run = Run([("halo", 8)] * 400, 2, work_s=0.05, state_bytes=8 * MIB, options=options)
        return 1e3 * np.diff(readings(2, run, environ=environ, before=before)[0])[5:]

    with_backup, without = epochs_ms(1), epochs_ms(0)
    found = row("epoch with a backup of 8 MiB at 100 Mb/s: mean in ms", with_backup.mean(), without.mean(), "none")
    return found | row("... the longest", with_backup.max(), without.max(), "none")


def count_state():
    counts = cluster_state.shared_model()
    found = row("one model in 8 tasks on 2 hosts: copies in a host's memory", counts["copies_in_memory"])
    found |= row("... copies that a host sends for a snapshot", counts["copies_sent"])
    return found | row("pairs of hosts whose loss is fatal, in percent", 100 * cluster_state.fatal_pairs())


def replay_model():
    found = {}
    for name in ("allreduce", "broadcast"):
        graph_ms, least_ms = (1e3 * seconds for seconds in cluster_model.modelled_s(name, 64 * MIB, hosts=128))
        found |= row(f"model: {name} of 64 MiB on 1,024 ranks, in ms", graph_ms, least_ms, "least")
    return found


PARTS = {
    "bytes": count_bytes,
    "latencies": count_latencies,
    "stragglers": time_stragglers,
    "exchange": time_exchange,
    "link": time_link,
    "state": count_state,
    "model": replay_model,
}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="part", help=", ".join(PARTS))
    parts = parser.parse_args().parts or list(PARTS)
    if unknown := set(parts) - PARTS.keys():
        parser.error(f"there is no part {unknown.pop()!r}")
    report({name: figures for part in parts for name, figures in PARTS[part]().items()})


if __name__ == "__main__":
    main()
