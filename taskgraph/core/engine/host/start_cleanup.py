"""Clean-up for the time before there is a keeper, in case the launcher is killed while its ranks start.

The kernel kills the ranks with the launcher. A note lists the files that MPI was creating, so that the next job on this
machine can remove them.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from taskgraph.core.system.files import read_process, write_process
from taskgraph.core.system.host_directory import machine
from taskgraph.core.system.launcher import launchers
from taskgraph.core.system.mpi_files import LeftFile, mpi_files, remove_own_segments, unused_segments
from taskgraph.core.system.processes import Process, alive, killed_with_parent
from taskgraph.core.system.user_directory import make_in_user_directory, remove_if_empty, user_files
from taskgraph.errors import TaskgraphError, UsageError

_NOTE = re.compile(r"starting\.\d+")
_START_S = 120.0
"""For how long after its note a rank may have created files, in seconds."""


@contextlib.contextmanager
def starting(environ: Mapping[str, str], base: Path | None = None) -> Iterator[None]:
    """Guard this process from before the start of MPI until it has a keeper.

    Parameters
    ----------
    environ
        Usually ``os.environ``.
    base
        The directory that contains the user's directory, which gets the note. None: shared memory, or the directory for
        temporary files.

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
                if not alive(above[0]):  # it ended before the kernel knew that it has to kill this process
                    raise UsageError(f"the launcher ({above[0]}) is gone: the job ended while this rank was starting")
                yield
        else:
            yield
    except TaskgraphError:
        raise
    except Exception:  # MPI may report a lost rank whose launcher, which would remove these files, is lost too
        remove_own_segments(environ)
        raise
    finally:
        note.unlink(missing_ok=True)
        remove_if_empty(note.parent)


def killed_ranks(base: Path, launcher: int) -> list[Process]:
    """Return the ranks on this machine, started by the launcher with this pid, that were killed while they started."""
    killed = []
    for path in user_files(base):
        found = _read(path)
        if found is not None and launcher in [one.pid for one in found.above] and not alive(found.rank):
            killed.append(found.rank)
    return killed


def starting_ranks(base: Path, launcher: Process) -> list[Process]:
    """Return the processes of a launcher on this machine that have reached the start of their job, and are in it."""
    return [found.rank for found in map(_read, user_files(base)) if found is not None and launcher in found.above]


def wait_for_orphans(base: Path, limit_s: float) -> None:
    """Wait until the ranks are gone whose launcher has ended while they started. The kernel is killing them."""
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
    """Its launcher, and the launcher of that."""


def _read(path: Path) -> _Note | None:
    """Read the note of a rank of this machine. None if the file is no such note."""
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
    made = {file for file in unused_segments() if noted <= _changed_at(file) <= noted + _START_S}
    return {LeftFile(*fields) for fields in files} | made


def _changed_at(file: LeftFile) -> float:
    try:
        return os.lstat(file.path).st_mtime
    except FileNotFoundError:  # its job has just removed it
        return 0.0
