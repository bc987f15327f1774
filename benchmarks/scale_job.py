"""Measure what the data of a large job cost: a checkpoint, the states that move after a lost host, and many tasks.

These are parts of ``benchmarks/scale.py``.

``store`` runs a real job with `tg.steps` whose ranks have a part of their state in common. It counts each call that
names a file of the store, from one manifest to the next: to open, rename, remove, make or list it, or to ask for its
size. The heartbeat of the run is left out. ``handover`` applies the real decisions to made-up hosts. ``tasks`` kills
one of two ranks with 4,000 tasks each.
"""

import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
from collections import Counter, defaultdict
from pathlib import Path

import recovery

from taskgraph.core.protocol.inventory import CommitPoint, SnapshotRange
from taskgraph.core.protocol.placement import assign
from taskgraph.core.protocol.resume_after_relaunch import InheritedSnapshots, first_decision_after_relaunch, handovers
from taskgraph.core.protocol.strength import place
from taskgraph.core.protocol.task_ranges import to_ranges

# It lies in a directory called site-packages, so that its variables do not count as the state of the program.
_COUNTER = """
import atexit, json, os, re, sys, threading, time

store, calls = os.environ["TASKGRAPH_CHECKPOINT"], []
KINDS = {"open", "os.rename", "os.remove", "os.mkdir", "os.rmdir", "os.listdir", "os.scandir"}

def note(kind, path):
    path = os.fspath(path) if isinstance(path, (str, os.PathLike)) else ""
    is_removed = kind == "os.remove" and re.fullmatch(r"(task|changes|digests)-[0-9]+|manifest", path)
    if (path.startswith(store) or is_removed) and threading.current_thread().name != "taskgraph-heartbeat":
        calls.append((time.monotonic(), kind.removeprefix("os."), os.path.basename(path)))

def stat(path, *, real=os.stat, **options):
    note("stat", path)
    return real(path, **options)

def dump():
    with open(f"{store}-calls-{os.getpid()}", "w") as file:
        json.dump(calls, file)

def install():
    from fsspec.implementations.local import LocalFileSystem

    def info(self, path, real=LocalFileSystem.info, **options):
        if isinstance(path, os.DirEntry):  # of a listing with details
            note("stat", path)
        return real(self, path, **options)

    os.stat, LocalFileSystem.info = stat, info
    sys.addaudithook(lambda event, arguments: note(event, arguments[0]) if event in KINDS else None)
    atexit.register(dump)
"""

_PROGRAM = """
import time
import counter
import numpy as np
from mpi4py import MPI
import taskgraph as tg

counter.install()
own, common = np.random.default_rng(MPI.COMM_WORLD.rank).random(1 << 17), np.zeros(1 << 17)
for step in tg.steps(28):
    own[::512] += 1
    common[::512] += 1
    time.sleep(0.25 + MPI.COMM_WORLD.size / 256)
"""


def store(ranks=64, per_host=4):
    """Count the operations on the store for one checkpoint of a real job."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "site-packages").mkdir()
        (directory / "site-packages" / "counter.py").write_text(_COUNTER)
        (directory / "program.py").write_text(_PROGRAM)
        options = {"CHECKPOINT": directory / "store", "CHECKPOINT_EVERY": 4, "RANKS_PER_HOST": per_host, "LEASE_S": 30}
        environ = os.environ | {f"TASKGRAPH_{option}": str(value) for option, value in options.items()}
        environ["PYTHONPATH"] = os.pathsep.join([f"{name}/site-packages", os.environ.get("PYTHONPATH", name)])
        command = [sys.executable, "-m", "taskgraph", "run", "-n", str(ranks), "program.py"]
        done = subprocess.run(command, env=environ, cwd=name, capture_output=True, text=True, timeout=900)
        if done.returncode:
            sys.exit(f"the job ended with status {done.returncode}:\n{done.stdout}{done.stderr}")
        calls = sorted(call for path in directory.glob("store-calls-*") for call in json.loads(path.read_text()))
    manifests = [at for at, (_, kind, file) in enumerate(calls) if kind == "rename" and file.startswith("manifest")]
    # Nothing is removed before the third checkpoint, and the last one is that of the end.
    rounds = [calls[start:stop] for start, stop in itertools.pairwise(manifests[2:-1])]
    if not rounds:
        sys.exit(f"the job has written only {len(manifests)} checkpoints")
    kinds = Counter(kind for one in rounds for _, kind, _ in one)
    each = {kind: round(count / len(rounds) / ranks, 2) for kind, count in kinds.most_common()}
    total = round(kinds.total() / len(rounds) / ranks, 2)
    print(f"a checkpoint of {ranks} ranks, {per_host} on each host: {total} operations on the store for each rank")
    print(
        "    " + ", ".join(f"{kind} {count}" for kind, count in each.items()) + f"; mean of {len(rounds)} checkpoints"
    )
    return {"ranks": ranks, "per_host": per_host, "operations_per_rank": total, "kinds": each}


def _held(hosts):
    """Return what each host holds of a job with one task on each rank, and one backup of each."""
    tasks = defaultdict(list)
    for task, replicas in enumerate(assign(len(hosts), hosts, 1, "buddy").replicas):
        for rank in replicas:
            tasks[hosts[rank]].append(task)
    ranges = {host: tuple(SnapshotRange(some, 7, 0) for some in to_ranges(own)) for host, own in tasks.items()}
    return {host: InheritedSnapshots(some, CommitPoint(0, 7, 7), 0, ((0, 0),), 7) for host, some in ranges.items()}


def _moves(ranks, per_host, has_spare):
    def hosts_of(ranks_of):
        return [host for host, count in ranks_of.items() for _ in range(count)]

    before = {f"n{number}": per_host for number in range(ranks // per_host)}
    slots = {host: per_host for host in (*before, *["spare"] * has_spare) if host != f"n{len(before) // 2}"}
    now = hosts_of(place(slots, ranks, before=before, spares=["spare"], strength=ranks, needs_all=True).ranks_of)
    held = {host: some for host, some in _held(hosts_of(before)).items() if host in slots}
    layout = assign(ranks, now, 1, "buddy")
    decision, senders = handovers(first_decision_after_relaunch(1, dict(enumerate(now)), layout, held, had_begun=True))
    return {
        "states": len(senders),
        "most_of_a_host": max(Counter(now[rank] for rank in senders.values()).values()),
        "most_of_a_rank": max(Counter(senders.values()).values()),
        "new_backups": sum(
            now[ranks[1]] not in hosts for ranks, hosts in zip(layout.replicas, decision.holders, strict=True)
        ),
    }


def handover(shapes=((1024, 128), (4096, 128), (16000, 128), (16000, 8))):
    """Count the states that move when a job with `tg.steps` is launched again without the host in its middle."""
    print(f"{'a lost host':<32}states that move   most that a host sends   that a rank sends   new backups")
    figures = {}
    for (ranks, per_host), has_spare in itertools.product(shapes, (True, False)):
        name = f"{ranks} x {per_host}, {'a' if has_spare else 'no'} spare"
        figures[name] = found = _moves(ranks, per_host, has_spare)
        print(
            f"    {name:<28}"
            + "".join(f"{count:>{width}}" for count, width in zip(found.values(), (16, 25, 20, 14), strict=True))
        )
    return figures


def tasks(per_rank=4000, kills=5):
    """Measure the recovery of a graph with many tasks, in jobs of two ranks."""
    found, victims = [], {recovery.FIRST: 1}
    for _ in range(kills):
        notes, phases = recovery.launch("job", 2, victims, 64, tasks=2 * per_rank)
        first = {"first commit": notes[f"committed-{recovery.FIRST}"] - notes[f"kill-{recovery.FIRST}"]}
        found.append(recovery.times_of_job(notes, phases, victims)[0] | first)
    medians = {
        name: round(statistics.median(one[name] for one in found)) for name in (*recovery.PHASES.values(), *first)
    }
    print(f"one of two ranks with {per_rank} tasks each is killed; median of {kills}, in ms from the kill")
    print("    " + ", ".join(f"{name} {ms}" for name, ms in medians.items()))
    return medians


PARTS = {"store": store, "handover": handover, "tasks": tasks}
