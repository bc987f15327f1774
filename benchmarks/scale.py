"""What grows with the ranks of a job, in events, bytes, files and CPU seconds. A busy machine changes these little.

python benchmarks/scale.py [sidecars] [lost-host] [quiet] [store] [handover] [tasks] [RANKSxRANKS_PER_HOST ...]

sidecars   What the start, a checkpoint and a lost host cost a real etcd with TLS, at two sizes (1024x32, 4096x32).
           The sidecars of all ranks and keepers are real, and threads of one process. Their snapshots are made up.
lost-host  The CPU time of one rank for a lost host, at 16000x128, on a made-up layout.
quiet      The CPU time and the wake-ups of all other threads of a rank in a real job, and the modules that it loads.
store      The operations on the store for one checkpoint of a real job (64x4). See scale_job.py from here on.
handover   The states that move after a lost host, on a made-up layout.
tasks      The recovery of a graph with 4,000 tasks on each rank.
"""

import collections
import contextlib
import functools
import http.client
import json
import os
import resource
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

ATTEMPT = "0" * 16
LIMIT_S = 600
LONG_S = 600.0
"""For leases and calls: thousands of threads share one GIL."""
COUNTERS = {
    "etcd_debugging_mvcc_events_total": "events",
    "etcd_network_client_grpc_sent_bytes_total": "bytes",
    "process_cpu_seconds_total": "etcd_cpu_s",
    "grpc_server_started_total": "calls",
    "etcd_debugging_mvcc_watcher_total": "watchers",
    "process_resident_memory_bytes": "etcd_memory",
    "process_open_fds": "etcd_descriptors",
}


# ---- a made-up job ----


def first_decision(ranks, per_host):
    from taskgraph.core.protocol.decision import initial_decision
    from taskgraph.core.protocol.placement import assign

    hosts = [f"nid{rank // per_host:06d}" for rank in range(ranks)]
    return initial_decision(dict(enumerate(hosts)), assign(ranks, hosts, 1, "buddy"))


def snapshots_of(decision, host):
    """Return what a host holds in a job that runs: two boundaries of its tasks, and of those that it backs up."""
    from taskgraph.core.protocol.inventory import SnapshotRange
    from taskgraph.core.protocol.task_ranges import to_ranges

    layout, ranks = decision.layout, decision.ranks_of[host]
    tasks = sorted({task for rank in ranks for task in (*layout.primaries_of(rank), *layout.backups_of(rank))})
    return tuple(SnapshotRange(some, boundary, 0) for boundary in (7, 8) for some in to_ranges(tasks))


class Memory:
    """Stands for the shared memory of a host."""

    def __init__(self, snapshots=()):
        self.snapshots = snapshots

    def read(self):
        from taskgraph.core.protocol.inventory import CommitPoint

        return CommitPoint(0, 7, 7), None

    def newest_epoch(self):
        return 8

    def raise_floor(self, generation):
        pass

    abort_all = raise_floor


def recovery_of(host, rank, memory, listener):
    from taskgraph.core.engine.sidecar.recovery import Recovery
    from taskgraph.core.protocol.failover import Failover
    from taskgraph.ids import SidecarId

    who = SidecarId(attempt_id=ATTEMPT, host=host, rank=rank)
    return who, Recovery(Failover(who, backups=1, placement="buddy"), memory, memory, memory, listener)


# ---- sidecars ----


class Crowd:
    """The sidecars of a job on an etcd of their own, and what they have heard."""

    def __init__(self, server, decision):
        from dataclasses import replace

        from taskgraph.core.etcd.client import EtcdCoordinator

        self.server, self.decision = server, decision
        access = replace(server.access(), endpoints=(server.endpoint,), timeout_s=LONG_S, attempt_s=LONG_S)
        self.connect = functools.partial(EtcdCoordinator, access, "scale", ATTEMPT)
        self.root = self.connect()
        self.memory = {host: Memory(snapshots_of(decision, host)) for host in decision.ranks_of}
        self.sidecars = collections.defaultdict(list)
        self.heard = collections.defaultdict(set)

    def counters(self):
        from taskgraph.core.etcd.tls import TlsFiles

        context = TlsFiles(Path(self.server.directory, "tls")).client()
        connection = http.client.HTTPSConnection(self.server.endpoint, timeout=LONG_S, context=context)
        found = collections.Counter()
        with contextlib.closing(connection):
            connection.request("GET", "/metrics")
            for line in connection.getresponse().read().decode().splitlines():
                if (name := COUNTERS.get(line.split()[0].partition("{")[0])) is not None:
                    found[name] += float(line.split()[-1])
        return found

    def add(self, host, rank, coordinator, periodic=()):
        from taskgraph.core.engine.sidecar.sidecar import Sidecar

        listener = SimpleNamespace(
            on_decision=lambda decision, history: self.heard[decision.generation].add((host, rank)),
            on_checkpoint=lambda record: self.heard[record].add((host, rank)),
            on_tombstone=lambda tombstone: None,
        )
        who, recovery = recovery_of(host, rank, self.memory[host], listener)
        sidecar = Sidecar(coordinator, who, on_end=print, periodic=periodic, recovery=recovery)
        self.sidecars[host].append(sidecar)
        sidecar.start()

    def wait_until(self, is_done):
        deadline = time.monotonic() + LIMIT_S
        while not is_done():
            if time.monotonic() > deadline:
                raise TimeoutError(f"not done within {LIMIT_S} s")
            time.sleep(0.2)

    def all_hear(self, what):
        self.wait_until(lambda: len(self.heard[what]) == sum(map(len, self.sidecars.values())))

    def start(self):
        """Do in etcd what `taskgraph.core.rank.start.prepare.begin` and the keepers do."""
        from taskgraph.core.engine.sidecar.periodic import HostLease
        from taskgraph.core.protocol import crowds, etcd_keys
        from taskgraph.core.system.processes import Process

        self.root.claim(ATTEMPT)
        for host in self.memory:
            self.add(host, None, self.connect(is_early=True), [HostLease(host, Process.current(), LONG_S)])
        for host in self.memory:  # polls for all of them would count among the bytes
            self.wait_until(functools.partial(self.root.read, etcd_keys.host_key(host)))
        started = {etcd_keys.STARTED: self.root.view().encode()}
        self.root.write({**etcd_keys.begin_generation(self.decision).entries, **started})
        view, began = self.root.view(), time.monotonic()
        for rank, host in self.decision.host_of.items():
            coordinator = self.connect()
            coordinator.watch_from(view, max(began + crowds.turn_s(rank) - time.monotonic(), 0))
            self.add(host, rank, coordinator)
        self.all_hear(0)
        self.wait_until(lambda: self.counters()["watchers"] >= len(self.heard[0]))

    def checkpoint(self):
        from taskgraph.core.protocol import etcd_keys
        from taskgraph.core.protocol.checkpoints import Name

        wanted, name = etcd_keys.CheckpointWanted(7, 0), Name(7, ATTEMPT, 0)
        self.root.write(etcd_keys.request_checkpoint(wanted).entries)
        self.all_hear(wanted)
        self.root.write(etcd_keys.complete_checkpoint(name).entries)
        self.all_hear(etcd_keys.CheckpointComplete(name))

    def lost_host(self):
        for sidecar in reversed(self.sidecars.pop(list(self.memory)[len(self.memory) // 2])):
            sidecar.close()  # the keeper is the last, and its lease ends with it
        self.all_hear(1)

    def cost(self, phase):
        before = self.counters()
        phase()
        time.sleep(1.0)
        after = self.counters()
        return {name: round(after[name] - before[name], 2) for name in ("events", "bytes", "calls", "etcd_cpu_s")}


def crowd(ranks, per_host):
    """Print the costs of one size as JSON, and exit before etcd does: sidecars that miss it leave no time to others."""
    from taskgraph.core.engine.sidecar import recovery, sidecar
    from taskgraph.core.etcd import server as etcd_server
    from taskgraph.core.protocol.decision import Decision

    resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)
    sys.setswitchinterval(1.0)  # each thread that waits for the GIL wakes this often
    threading.stack_size(512 << 10)
    with (
        mock.patch.object(recovery, "read_inventory", lambda memory: memory.snapshots),
        mock.patch.multiple(sidecar, POLL_S=LONG_S, JUMP_S=2 * LONG_S),  # idle threads would fill a core
        mock.patch.object(Decision, "decode", functools.cache(Decision.decode)),  # one copy for all threads
    ):
        server = etcd_server.start(Path("etcd").resolve(), 60.0, addresses=["127.0.0.2"], ends_with_parent=True)
        job = Crowd(server, first_decision(ranks, per_host))
        figures = {phase.__name__: job.cost(phase) for phase in (job.start, job.checkpoint, job.lost_host)}
        figures |= {name: job.counters()[name] for name in ("etcd_memory", "etcd_descriptors")}
        print(json.dumps(figures), flush=True)
        os._exit(0)


def sidecars(shapes=()):
    figures = {}
    for shape in shapes or ("1024x32", "4096x32"):
        command = [sys.executable, __file__, "--crowd", *shape.split("x")]
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as home:
            done = subprocess.run(command, cwd=home, capture_output=True, text=True, timeout=4 * LIMIT_S)
        if done.returncode:
            sys.exit(f"the sidecars of {shape} have failed:\n{done.stdout}{done.stderr}")
        figures[shape] = json.loads(done.stdout.splitlines()[-1])
    small, *_, large = [*figures.values()] * 2
    print(f"{'':24}{''.join(f'{shape:>14}' for shape in figures)}   ratio (aim: 5 for 4 times the ranks)")
    for phase in ("start", "checkpoint", "lost_host"):
        for name in small[phase]:
            row = "".join(f"{one[phase][name]:>14,.{2 * name.endswith('_s')}f}" for one in figures.values())
            print(f"{phase:12}{name:12}{row}{large[phase][name] / max(small[phase][name], 0.01):8.2f}")
    for name in ("etcd_memory", "etcd_descriptors"):
        print(f"{name:24}{''.join(f'{one[name]:>14,.0f}' for one in figures.values())}")
    return figures


# ---- one rank after a lost host ----


def lost_host(ranks=16_000, per_host=128):
    from taskgraph.core.engine.site import Site
    from taskgraph.core.etcd.coordinator import Put
    from taskgraph.core.protocol import etcd_keys
    from taskgraph.core.protocol.inventory import HostInventory, SnapshotId
    from taskgraph.core.protocol.member import Member
    from taskgraph.core.protocol.resume import decide
    from taskgraph.core.protocol.tombstone import Evidence, Tombstone
    from taskgraph.core.rank.background import BackgroundThreads
    from taskgraph.core.watch.timeline import Timeline

    before = first_decision(ranks, per_host)
    rank, hosts = ranks - 1, tuple(before.host_of.values())
    dead = before.ranks_of[hosts[ranks // 2]]
    held = {host: HostInventory(host, snapshots_of(before, host), Memory().read()[0], 8) for host in before.ranks_of}
    began = time.process_time()
    after = decide(before, set(dead), held, before.history, backups=1, placement="buddy", by="a benchmark")
    decided = etcd_keys.begin_generation(after).entries
    decide_s = time.process_time() - began

    threads = SimpleNamespace(timeline=Timeline(rank, before), _site=Site(rank, ATTEMPT, hosts, hosts))
    adopted = []
    listener = SimpleNamespace(
        on_tombstone=functools.partial(BackgroundThreads._on_tombstone, threads),
        on_decision=lambda *news: adopted.append(news),
    )
    _, recovery = recovery_of(hosts[rank], rank, Memory(), listener)
    recovery.process(Put(etcd_keys.decision_key(0), before.encode()))
    entries = {**etcd_keys.declare_dead(Tombstone(dead, Evidence.LEASE, "a keeper")).entries, **decided}
    own = [SnapshotId(task, some.boundary, 0) for some in held[hosts[rank]].snapshots for task in some.tasks]
    began = time.process_time()
    for key, value in entries.items():
        recovery.process(Put(key, value))
    Member(rank, hosts[rank], epochs=None, every=1).adopt(*adopted[-1], own)
    threads.timeline.resumed(adopted[-1][0], time.time(), time.time())
    rank_s, nbytes = time.process_time() - began, sum(map(len, entries.values()))
    print(
        f"a lost host at {ranks}x{per_host}: {rank_s:.3f} s of CPU in each rank (aim 0.5), which gets {nbytes:,} bytes"
    )
    print(f"  and {decide_s:.3f} s more in a sidecar that decides")
    return {"rank_s": round(rank_s, 3), "decide_s": round(decide_s, 3), "bytes": nbytes}


# ---- a quiet rank ----

QUIET = """
import json, os, sys, threading, time
import numpy as np
from mpi4py import MPI

def modules():
    return sum(getattr(module, "__file__", None) is not None for module in list(sys.modules.values()))

loaded = modules()
import taskgraph as tg

def others():
    names = {str(one.native_id): one.name for one in threading.enumerate()}
    found = {}
    for task in set(os.listdir("/proc/self/task")) - {str(os.getpid())}:
        with open(f"/proc/self/task/{task}/schedstat") as counts, open(f"/proc/self/task/{task}/comm") as name:
            ns, _, runs = map(int, counts.read().split())
            found[task] = names.get(task, name.read().strip()), ns, runs
    return time.monotonic(), found

def compute(until):
    while time.monotonic() < until:
        np.cos(block) if sys.argv[1] == "NumPy" else sum(range(1000))

block, marks = np.ones(100_000), []
for step in tg.steps(1201, keep=[], scratch=["marks", "block", "loaded"]):
    if step in (600, 1200):  # the first samples of a job come faster
        marks.append(others())
    compute(time.monotonic() + 0.02) if step >= 590 else time.sleep(0.02)
if MPI.COMM_WORLD.rank == 1:
    print("@", json.dumps([*marks, modules() - loaded]))
"""


def quiet():
    """Measure the second of two ranks. The first one also keeps the record, and talks to the supervisor."""
    figures = {}
    for kind in ("NumPy", "Python"):
        with tempfile.TemporaryDirectory() as home:
            Path(home, "quiet.py").write_text(QUIET)
            command = [sys.executable, "-m", "taskgraph", "run", "-n", "2", "quiet.py", kind]
            environ = os.environ | {"OMP_NUM_THREADS": "1"}
            done = subprocess.run(command, cwd=home, env=environ, capture_output=True, text=True, timeout=LIMIT_S)
        if done.returncode:
            sys.exit(f"the job has failed:\n{done.stdout}{done.stderr}")
        (began, before), (ended, after), modules = json.loads(done.stdout.partition("@")[2].splitlines()[0])
        ms, runs = collections.Counter(), collections.Counter()
        for task, (name, ns, count) in after.items():
            _, ns_before, count_before = before.get(task, ("", 0, 0))
            ms[name] += (ns - ns_before) / 1e6 / (ended - began)
            runs[name] += (count - count_before) / (ended - began)
        print(f"a rank in {kind}: {ms.total():.2f} ms (aim 2) and {runs.total():.1f} wake-ups (aim 15) in a second")
        for name in sorted(+runs):
            print(f"  {name:24}{ms[name]:6.2f} ms{runs[name]:6.1f}")
        figures[kind] = {"ms": round(ms.total(), 2), "wake_ups": round(runs.total(), 1)}
    print(f"it loads {modules} modules from files, besides those of NumPy and mpi4py")
    return figures | {"modules": modules}


def main(words):
    import scale_job
    from launch import report

    shapes = [word for word in words if word[0].isdigit()]
    parts = {"sidecars": functools.partial(sidecars, shapes), "lost-host": lost_host, "quiet": quiet} | scale_job.PARTS
    if shapes:
        parts["store"] = functools.partial(scale_job.store, *map(int, shapes[-1].split("x")))
    if unknown := set(words) - {*shapes, *parts}:
        sys.exit(f"there is no part {', '.join(sorted(unknown))}: choose from {', '.join(parts)}")
    report({name: parts[name]() for name in [word for word in words if word in parts] or parts})


if __name__ == "__main__":
    if sys.argv[1:2] == ["--crowd"]:
        crowd(*map(int, sys.argv[2:]))
    else:
        main(sys.argv[1:])
