"""The roster lists the ranks of a host. Each rank writes one small file, and the keeper reads them.

A rank that leaves the job cleanly renames its file. From then on the keeper must not kill its process, which may still
be running user code. A rank whose process exits without renaming the file has died.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Sequence
from pathlib import Path

from taskgraph.core.system.files import write_process
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.mpi_files import LeftFile
from taskgraph.core.system.processes import Process
from taskgraph.data_classes import dataclass
from taskgraph.errors import UsageError

_LEFT = ".left"


@dataclass(frozen=True, slots=True)
class RosterEntry:
    """One rank of the host.

    Attributes
    ----------
    index
        The index of the rank on its host.
    process
        The process of the rank.
    files
        The files that MPI created for it. They must be removed if its launcher dies without doing so.
    left
        Whether the rank has left the job cleanly.
    """

    index: int
    process: Process
    files: tuple[LeftFile, ...]
    left: bool


def add_rank(directory: HostDir, index: int, process: Process, files: Sequence[LeftFile] = ()) -> None:
    """Add a rank to the roster and notify the keeper, if one runs.

    Raises
    ------
    UsageError
        The directory has been removed: the job ended while this rank was starting.
    """
    try:
        write_process(directory.ranks / str(index), process, json.dumps([list(file) for file in files]))
    except FileNotFoundError:
        raise UsageError(f"the job ended while this rank was starting: {directory.path} has been removed") from None
    directory.ring()


def leave(directory: HostDir, index: int) -> None:
    """Record that a rank is leaving the job cleanly, and notify the keeper.

    This does nothing if the rank has already left, or if the directory is gone.
    """
    try:
        os.rename(directory.ranks / str(index), directory.ranks / f"{index}{_LEFT}")
    except FileNotFoundError:
        return
    directory.ring()


def has_left(directory: HostDir, index: int) -> bool:
    """Return True if a rank has left cleanly. Once the roster is closed or removed, all ranks count as having left."""
    return not (directory.ranks / str(index)).exists()


def read_roster(directory: HostDir) -> list[RosterEntry]:
    """Return all ranks added so far, including those that have left."""
    return _read(directory.ranks)


def close_roster(directory: HostDir) -> list[RosterEntry]:
    """Prevent any more ranks from being added, and return the final list."""
    closed = directory.ranks.with_name("ranks.closed")
    with contextlib.suppress(FileNotFoundError):  # closed already
        os.rename(directory.ranks, closed)
    return _read(closed)


def _read(ranks: Path) -> list[RosterEntry]:
    entries = (_entry(path) for path in sorted(ranks.iterdir()))
    return [entry for entry in entries if entry is not None]


def _entry(path: Path) -> RosterEntry | None:
    """Read one rank's file. Return None for a temporary file, or for one that has just been renamed.

    Nothing is missed in either case, because the rank notifies the keeper again after the rename.
    """
    index = path.name.removesuffix(_LEFT)
    if not index.isdigit():
        return None
    try:
        line, text = path.read_text(encoding="utf-8").split("\n", 1)
    except FileNotFoundError:
        return None
    pid, start = map(int, line.split())
    files = tuple(LeftFile(*fields) for fields in json.loads(text))
    return RosterEntry(int(index), Process(pid, start), files, path.name.endswith(_LEFT))
