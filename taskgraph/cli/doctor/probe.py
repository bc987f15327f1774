"""The programs of the doctor's jobs, which print facts as JSON.

They are ``look TOKEN [URL]``, ``compare RANKS`` and ``survive TASKS SECONDS``.
"""

from __future__ import annotations

import json
import os
import pwd
import re
import resource
import shutil
import socket
import sys
import time
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from taskgraph.cli.doctor.counters import SentTraffic
from taskgraph.cli.doctor.facts import ChannelTimes, HostFacts, NetworkLink
from taskgraph.cli.doctor.ping_pong import time_channel
from taskgraph.cli.doctor.ring import KILL_EPOCH, VALUE_BYTES, run_ring
from taskgraph.config import from_environment
from taskgraph.core.checkpoints.place import locate
from taskgraph.core.system.network import fast_devices
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.core.system.user_directory import SHARED_MEMORY, filesystem_of, shared_memory

if TYPE_CHECKING:
    from mpi4py.MPI import Comm, Intracomm

MARK = "doctor: "
_MEASURE_S = 0.3
_LOGIND = ("/usr/lib/systemd", "/etc/systemd", "/run/systemd")


def look(checkpoint: str | None, token: str) -> None:
    """Print what each host has, and what the ways from the first rank to the last and to the second one are like."""
    _answer(host=asdict(_this_host(checkpoint, token)))  # first: a low limit may keep MPI from starting
    from mpi4py.MPI import COMM_WORLD

    names = COMM_WORLD.allgather(socket.gethostname())
    peers = [len(names) - 1, 1] if names[0] == names[1] != names[-1] else [len(names) - 1]
    links = [_measure(COMM_WORLD, peer, names) for peer in peers]
    if COMM_WORLD.rank == 0:
        _answer(links=[asdict(link) for link in links if link is not None])


def compare(ranks: int) -> None:
    """Print how long a channel takes from the first rank to the last, and how long mpi4py takes in the same job."""
    short_s, long_s = time_channel(ranks, [8, VALUE_BYTES])
    from mpi4py.MPI import COMM_WORLD

    link = _measure(COMM_WORLD, ranks - 1, COMM_WORLD.allgather(socket.gethostname()))
    if COMM_WORLD.rank == 0 and link is not None:
        _answer(channel=asdict(ChannelTimes(8, short_s, link.latency_s)))
        _answer(channel=asdict(ChannelTimes(VALUE_BYTES, long_s, VALUE_BYTES / link.bytes_per_s)))


def survive(tasks: int, lasts_s: float) -> None:
    """Print whether the ring is right, in which attempt, and which way its messages have taken."""
    counters, attempt = SentTraffic(), SupervisedAttempt.decode(from_environment("supervised", os.environ))
    if (is_right := run_ring(tasks, lasts_s, is_relaunched=attempt.number > 0)) is not None:
        sent = KILL_EPOCH * VALUE_BYTES
        way = {"interface": counters.interface(sent), "rdma_device": counters.rdma_device(sent)}
        _answer(is_right=is_right, attempt=attempt.number, way=way)


def _answer(**facts: object) -> None:
    print(f"{MARK}{json.dumps(facts)}\n", end="", flush=True)  # one write, because other ranks print too


def _this_host(checkpoint: str | None, token: str) -> HostFacts:
    directory, problem = shared_memory(), ""
    if checkpoint is not None:
        try:
            place = locate(checkpoint, os.environ)
            place.fs.cat_file(f"{place.path}/{token}")
        except Exception as error:  # each kind of store has its own
            problem = repr(error)
    files, locked = (resource.getrlimit(one)[0] for one in (resource.RLIMIT_NOFILE, resource.RLIMIT_MEMLOCK))
    return HostFacts(
        name=socket.gethostname(),
        directory=str(directory),
        free_bytes=shutil.disk_usage(directory).free,
        filesystem=filesystem_of(directory),
        is_emptied_at_logout=directory.is_relative_to(SHARED_MEMORY) and _removes_ipc(),
        open_files=None if files == resource.RLIM_INFINITY else files,
        locked_bytes=None if locked == resource.RLIM_INFINITY else locked,
        devices=list(map(str, fast_devices())),
        checkpoint_problem=problem,
    )


def _removes_ipc() -> bool:
    """Return True if logind runs, and its settings do not keep the files of this user."""
    with suppress(KeyError):
        if Path("/var/lib/systemd/linger", pwd.getpwuid(os.geteuid()).pw_name).exists():
            return False
    more = (path for place in _LOGIND for path in Path(place).glob("logind.conf.d/*.conf"))
    values = ["yes"]
    for path in (Path("/etc/systemd/logind.conf"), *sorted(more, key=lambda path: path.name)):
        with suppress(OSError):
            values += re.findall(r"^\s*RemoveIPC\s*=\s*(\w+)", path.read_text(errors="replace"), re.MULTILINE)
    return Path("/run/systemd/seats").is_dir() and values[-1].lower() in ("yes", "true", "on", "1")


def _measure(world: Intracomm, peer: int, names: list[str]) -> NetworkLink | None:
    """Let the first rank play ping-pong with another, while the others sleep."""
    pair, link = world.Split(int(world.rank in (0, peer))), None
    if world.rank in (0, peer):
        latency_s, _ = _one_way(pair, 8)
        counters = SentTraffic()
        long_s, rounds = _one_way(pair, VALUE_BYTES)
        link = NetworkLink(
            hosts=[names[0], names[peer]],
            latency_s=latency_s,
            bytes_per_s=VALUE_BYTES / long_s,
            interface=counters.interface(rounds * VALUE_BYTES),
            rdma_device=counters.rdma_device(rounds * VALUE_BYTES),
        )
    done = world.Ibarrier()
    while not done.Test():
        time.sleep(0.01)
    return link


def _one_way(pair: Comm, size: int) -> tuple[float, int]:
    """Return the undisturbed time of a message, and the number of rounds. Its first byte says whether more follow."""
    times: list[float] = []
    message, until = np.ones(size, np.uint8), time.monotonic() + _MEASURE_S
    while message[0]:
        began = time.perf_counter()
        if pair.rank == 0:
            message[0] = time.monotonic() < until or len(times) < 4
            pair.Send(message, 1)
            pair.Recv(message, 1)
        else:
            pair.Recv(message, 0)
            pair.Send(message, 0)
        times.append((time.perf_counter() - began) / 2)
    return float(np.quantile(times, 0.1)), len(times)


if __name__ == "__main__":
    if sys.argv[1] == "look":
        look(sys.argv[3] if sys.argv[3:] else None, sys.argv[2])
    elif sys.argv[1] == "compare":
        compare(int(sys.argv[2]))
    else:
        survive(int(sys.argv[2]), float(sys.argv[3]))
