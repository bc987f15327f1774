"""The programs of the doctor's jobs: ``look [URL]`` prints facts as JSON, and ``survive`` the result of a loop."""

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
import psutil

from taskgraph.cli.doctor.facts import HostFacts, NetworkLink
from taskgraph.core.checkpoints.place import locate
from taskgraph.core.system.network import fast_devices
from taskgraph.core.system.user_directory import SHARED_MEMORY, filesystem_of, shared_memory
from taskgraph.loops.run.api import run
from taskgraph.loops.run.comm import communicator

if TYPE_CHECKING:
    from mpi4py.MPI import Comm, Intracomm

MARK = "doctor: "
STEPS = 20
_LONG = 4 << 20
_MEASURE_S = 0.3
_LOGIND = ("/usr/lib/systemd", "/etc/systemd", "/run/systemd")


def look(checkpoint: str | None, token: str) -> None:
    """Print what the hosts have, and what the way from the first rank to the last one is like."""
    from mpi4py.MPI import COMM_WORLD

    names = COMM_WORLD.allgather(socket.gethostname())
    link = _measure(COMM_WORLD, names)
    is_first_here = names.index(names[COMM_WORLD.rank]) == COMM_WORLD.rank
    hosts = COMM_WORLD.gather(asdict(_this_host(checkpoint, token)) if is_first_here else None)
    if hosts is not None:
        print(MARK + json.dumps({"hosts": list(filter(None, hosts)), "link": link and asdict(link)}), flush=True)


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


def _measure(world: Intracomm, names: list[str]) -> NetworkLink | None:
    """Let the first and the last rank play ping-pong, while the others sleep."""
    pair, link = world.Split(int(world.rank in (0, world.size - 1))), None
    if world.rank in (0, world.size - 1):
        latency_s, _ = _one_way(pair, 8)
        before = psutil.net_io_counters(pernic=True)
        long_s, rounds = _one_way(pair, _LONG)
        after = psutil.net_io_counters(pernic=True)
        sent = {name: after[name].bytes_sent - before[name].bytes_sent for name in before.keys() & after.keys()}
        busiest = max(sent, key=sent.__getitem__)
        interface = busiest if sent[busiest] > rounds * _LONG / 4 else ""
        link = NetworkLink(
            hosts=[names[0], names[-1]], latency_s=latency_s, bytes_per_s=_LONG / long_s, interface=interface
        )
    done = world.Ibarrier()
    while not done.Test():
        time.sleep(0.01)
    return link


def _one_way(pair: Comm, size: int) -> tuple[float, int]:
    """Return the median time of a message, and the number of rounds. Its first byte says whether more follow."""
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
    return float(np.median(times)), len(times)


def count(comm: communicator.Comm) -> bool:
    """Return whether the steps of all tasks add up."""
    total = 0
    for step in comm.steps(STEPS):
        time.sleep(0.01)
        total += comm.allreduce(step)
    return bool(total == comm.size * sum(range(STEPS)))


if __name__ == "__main__":
    if sys.argv[1] == "look":
        look(sys.argv[3] if sys.argv[3:] else None, sys.argv[2])
    elif (is_right := run(count, name="doctor", progress="off")) is not None:
        print(f"{MARK}{json.dumps(is_right)}", flush=True)
