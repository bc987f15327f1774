"""Clean up after a launcher that is killed while its ranks are starting, before there is a keeper.

The kernel kills the ranks together with the launcher. Each rank leaves a note that lists the files MPI is going to
create, so that the next job on this machine can remove them.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path

from taskgraph.core.system.files import read_process, write_process
from taskgraph.core.system.host_directory import machine
from taskgraph.core.system.launcher import launchers
from taskgraph.core.system.mpi_files import LeftFile, mpi_files, remove_own_segments, unused_segments
from taskgraph.core.system.processes import Process, alive, killed_with_parent
from taskgraph.core.system.user_directory import make_in_user_directory, remove_if_empty, user_files
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import TaskgraphError, UsageError

_NOTE = re.compile(r"starting\.\d+")
_START_S = 120.0
"""Unused segments that were last changed up to this many seconds after a rank wrote its note count as that rank's."""


@contextlib.contextmanager
def starting(environ: Mapping[str, str], base: Path | None = None) -> Iterator[None]:
    """Tie this process to its launcher and keep its note, from before MPI starts until the host has a keeper.

    Parameters
    ----------
    environ
        Usually ``os.environ``.
    base
        The directory that contains the user's directory, where the note is written. By default, `shared_memory`.

    Raises
    ------
    UsageError
        The launcher has ended already.
    """
    me = Process.current()
    above = launchers(me)
    text = json.dumps([machine(), above, mpi_files(environ, mapped=())])

    def make(user: Path) -> Path:
        note = user / f"starting.{me.pid}"
        write_process(note, me, text)
        return note

    note = make_in_user_directory(make, base)
    try:
        if above and above[0].pid == os.getppid():
            with killed_with_parent():
                if not alive(above[0]):  # it exited before we asked the kernel to kill us with it
                    raise UsageError(f"the launcher ({above[0]}) is gone: the job ended while this rank was starting")
                yield
        else:
            yield
    except TaskgraphError:
        raise
    except Exception:  # MPI may have lost a rank together with the launcher that would remove these files
        remove_own_segments(environ)
        raise
    finally:
        note.unlink(missing_ok=True)
        remove_if_empty(note.parent)


def killed_ranks(base: Path, launcher: int) -> list[Process]:
    """Return the ranks on this machine that were killed during startup. `launcher` is the pid of their launcher."""
    killed = []
    for path in user_files(base):
        found = _read(path)
        if found is not None and launcher in [one.pid for one in found.above] and not alive(found.rank):
            killed.append(found.rank)
    return killed


def starting_ranks(base: Path, launcher: Process) -> list[Process]:
    """Return the ranks of a launcher on this machine that have a note, because they have begun to start their job."""
    return [found.rank for found in map(_read, user_files(base)) if found is not None and launcher in found.above]


def wait_for_orphans(base: Path, limit_s: float) -> None:
    """Wait up to `limit_s` seconds for the kernel to kill the starting ranks whose launcher has exited."""
    until = time.monotonic() + limit_s
    while time.monotonic() < until and any(map(_is_of_orphan, user_files(base))):
        time.sleep(0.02)


def _is_of_orphan(path: Path) -> bool:
    """Return True if a file is the note of a live rank without a launcher."""
    found = _read(path)
    return found is not None and bool(found.above) and not any(map(alive, found.above)) and alive(found.rank)


class _Note(NamedTuple):
    rank: Process
    above: list[Process]
    """The rank's launcher, followed by the launcher that started it, if any."""


def _read(path: Path) -> _Note | None:
    """Read the note of a rank on this machine. Return None if the file is anything else."""
    if not _NOTE.fullmatch(path.name):
        return None
    try:
        noted_machine, above, _ = json.loads(path.read_text(encoding="utf-8").split("\n", 1)[1])
        rank = read_process(path)
    except (OSError, ValueError, IndexError):  # it has just been removed
        return None
    if rank is None or noted_machine != machine():
        return None
    return _Note(rank, [Process(*fields) for fields in above])


def stale_notes(files: Iterable[Path]) -> dict[Path, set[LeftFile]]:
    """Return the notes of ranks that were killed while they started, each with the files that MPI had created."""
    notes = {}
    for note in (path for path in files if _NOTE.fullmatch(path.name)):
        with contextlib.suppress(OSError, ValueError):  # another process is removing it, or it is damaged
            if (made := _files_of(note)) is not None:
                notes[note] = made
    return notes


def _files_of(note: Path) -> set[LeftFile] | None:
    """Return the files that a note lists, or None if its processes may still be alive."""
    noted_machine, above, files = json.loads(note.read_text(encoding="utf-8").split("\n", 1)[1])
    processes = [read_process(note), *(Process(*fields) for fields in above)]
    if noted_machine != machine() or any(process is not None and alive(process) for process in processes):
        return None
    noted = note.lstat().st_mtime
    made = set(unused_segments(lambda file: noted <= _changed_at(file) <= noted + _START_S))
    return {LeftFile(*fields) for fields in files} | made


def _changed_at(file: LeftFile) -> float:
    try:
        return os.lstat(file.path).st_mtime
    except FileNotFoundError:  # its job has just removed it
        return 0.0
