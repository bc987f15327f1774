"""Find the processes and files that a job has left behind, without relying on program names.

Every process of a job inherits the environment variable `MARKER`, whose value is unique to the job. A process that has
dropped the variable is found by its session or its ancestors. Files in ``/dev/shm`` have no such marker. A file there
counts only if it appeared after the job began, and a process of the job was seen to have it open or to own it. Any
other file may belong to another job, which may need it even though nobody has it open.
"""

from __future__ import annotations

import os
import re
import signal
import time
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from taskgraph.core.system.files import read_process
from taskgraph.core.system.listing import matching
from taskgraph.core.system.memory_maps import memory_maps
from taskgraph.core.system.mpi_files import lone_sessions
from taskgraph.core.system.processes import Process, alive, read_stat
from taskgraph.core.system.waiter.fork import PROGRAM as WAITER

MARKER = "SPMD_JOB"
"""Name of the environment variable. It does not begin with ``TASKGRAPH_``, which is reserved for options."""

SHARED = Path("/dev/shm")
_USERS = re.compile(r"taskgraph-\d+(\.\d+)?")
_RANK_VARIABLES = ("OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMIX_RANK")


@dataclass(frozen=True, slots=True)
class LeftProcess:
    """A live process."""

    pid: int
    parent: int
    session: int
    marker: str | None
    rank: int | None
    command: str

    def __str__(self) -> str:
        return f"process {self.pid}: {self.command}"


def processes(marker: str, session: int | None = None) -> list[LeftProcess]:
    """Return the live processes that have the marker or are in the session, and all their descendants.

    Parameters
    ----------
    marker
        The value of `MARKER` of a job that began after this process.
    session
        The session of the job, which is the pid of its launcher.
    """
    everyone = list(_everyone(since=Process.current().start))
    found = {one.pid for one in everyone if one.marker == marker or one.session == session}
    while True:
        more = {one.pid for one in everyone if one.parent in found} - found
        if not more:
            return [one for one in everyone if one.pid in found]
        found |= more


def waits(pid: int) -> str:
    """Return the kernel functions that the threads of a process wait in. A running thread shows as 0."""
    found: Counter[str] = Counter()
    for task in matching(Path(f"/proc/{pid}/task"), "*"):
        with suppress(OSError):
            found[(task / "wchan").read_text() or "0"] += 1
    return ", ".join(f"{name} ({count})" for name, count in found.most_common())


def ranks(marker: str) -> dict[int, int]:
    """Return the pid of each live MPI rank. A child process of a rank inherits its variables, but does not count."""
    found = {one.pid: one for one in processes(marker) if one.rank is not None and WAITER not in one.command}
    return {one.rank: pid for pid, one in sorted(found.items()) if one.rank is not None and one.parent not in found}


def leftovers(
    marker: str,
    *,
    session: int | None = None,
    tmp: Path | None = None,
    before: frozenset[str] = frozenset(),
    known: Collection[str] = (),
) -> list[str]:
    """Describe what is left of a job, one line for each process and file.

    Parameters
    ----------
    marker, session
        As for `processes`.
    tmp
        The job's own temporary directory. Every file in it counts, but not the empty directories that Open MPI leaves.
    before
        What `shared_files` returned before the job began. Without it, files in ``/dev/shm`` are ignored.
    known
        What `shared_by` returned while the job ran.
    """
    left = [str(one) for one in processes(marker, session)]
    if before:
        left += [f"file {SHARED / name}" for name in abandoned(marker, before, known)]
    if tmp is not None and tmp.is_dir():
        sessions = Path(lone_sessions(str(tmp)))
        is_empty = not any(files for _, _, files in os.walk(sessions))
        left += [f"file {path}" for path in sorted(tmp.iterdir()) if path.name != sessions.name or not is_empty]
    return left


def shared_files() -> frozenset[str]:
    """Return the names in ``/dev/shm``, and ``"."``, so that the result is never empty.

    All jobs of a user share one directory there. Its entries are returned instead of the directory itself.
    """
    names = {"."}
    for name in os.listdir(SHARED):
        if _USERS.fullmatch(name):
            with suppress(OSError):  # it belongs to another user, or was removed
                names |= {f"{name}/{inner}" for inner in os.listdir(SHARED / name)}
        else:
            names.add(name)
    return frozenset(names)


def shared_by(marker: str) -> frozenset[str]:
    """Return the names in ``/dev/shm`` that the processes of a job have open or own now."""
    pids = {one.pid for one in processes(marker)}
    paths = (Path(path) for pid in pids for path in _open_files(pid))
    parts = (path.relative_to(SHARED).parts for path in paths if SHARED in path.parents)
    opened = {"/".join(part[: 2 if _USERS.fullmatch(part[0]) else 1]) for part in parts}
    return frozenset(opened | {name for name in shared_files() if _owner(name) in pids})


def abandoned(marker: str, before: frozenset[str], known: Collection[str] = ()) -> list[str]:
    """Return the new names in ``/dev/shm`` that belong to the job, and that no other live process uses."""
    new = []
    for name in sorted(shared_files() - before):
        with suppress(FileNotFoundError):
            if (name in known or marker in name) and os.lstat(SHARED / name).st_uid == os.geteuid():
                new.append(name)
    if not new:
        return []
    ours = {one.pid for one in processes(marker)}
    # A job opens the directories of other jobs for a moment, to see whether they are stale.
    new = [name for name in new if _owner(name) in {None, *ours}]
    ours.add(os.getpid())  # this process opens such files only to inspect them
    others = [one for one in _everyone() if one.pid not in ours]
    used = {path for one in others for path in _open_files(one.pid)}
    commands = [one.command for one in others]
    return [
        name
        for name in new
        if not any(_lies_in(SHARED / name, path) for path in used)
        and not any(str(SHARED / name) in command for command in commands)
    ]


def end_all(marker: str, session: int | None = None, limit_s: float = 10.0) -> None:
    """Kill every process of a job, including those that are started meanwhile.

    Raises
    ------
    TimeoutError
        Some are still alive after `limit_s` seconds.
    """
    deadline = time.monotonic() + limit_s
    while left := processes(marker, session):
        if time.monotonic() > deadline:
            raise TimeoutError(f"still alive {limit_s} s after SIGKILL: {'; '.join(map(str, left))}")
        for one in left:
            with suppress(ProcessLookupError):
                os.kill(one.pid, signal.SIGKILL)
        time.sleep(0.01)


def _owner(name: str) -> int | None:
    """Return the pid that a taskgraph directory or a starting rank's note records, if that process is alive."""
    if "/" not in name:
        return None
    path = SHARED / name
    process = read_process(path if path.name.startswith("starting.") else path / "owner")
    return process.pid if process is not None and alive(process) else None


def _everyone(since: int = 0) -> Iterator[LeftProcess]:
    """Yield the live processes that began at or after a clock tick. The others are many, and cost only one read."""
    for pid in psutil.pids():
        if (stat := read_stat(pid)) is None or stat.start < since or stat.state in "ZX":  # only an exit status is left
            continue
        # The process has ended meanwhile, or belongs to another user.
        with suppress(psutil.Error, FileNotFoundError, ProcessLookupError, PermissionError):
            process = psutil.Process(pid)
            environ, command = process.environ(), " ".join(process.cmdline())
            rank = next((int(environ[name]) for name in _RANK_VARIABLES if environ.get(name, "").isdigit()), None)
            yield LeftProcess(pid, stat.parent, os.getsid(pid), environ.get(MARKER), rank, command)


def _open_files(pid: int) -> Iterator[str]:
    """Yield what a process has open, or has mapped from `SHARED`. psutil would omit the directories."""
    with suppress(OSError):
        yield from (one.file for one in memory_maps(str(SHARED), pid=pid))
    with suppress(OSError):
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            with suppress(OSError):
                yield os.readlink(f"/proc/{pid}/fd/{descriptor}")


def _lies_in(place: Path, path: str) -> bool:
    return path == str(place) or path.startswith(f"{place}/")
