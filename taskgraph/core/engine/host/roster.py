"""The roster: which ranks a host has. Each rank writes one small file, and the keeper reads them.

A rank that leaves the job in order renames its file. From then on the keeper must not kill its process: user code may
still run in it. A rank whose process ends without this has died.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from taskgraph.core.system.files import write_process
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.mpi_files import LeftFile
from taskgraph.core.system.processes import Process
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
        Whether the rank has left the job in order.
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
    """Record that a rank leaves the job in order, and notify the keeper.

    Idempotent; does nothing without a directory.
    """
    try:
        os.rename(directory.ranks / str(index), directory.ranks / f"{index}{_LEFT}")
    except FileNotFoundError:
        return
    directory.ring()


def has_left(directory: HostDir, index: int) -> bool:
    """Return True if a rank has left in order. This holds for all ranks once the directory has been removed."""
    return not (directory.ranks / str(index)).exists()


def read_roster(directory: HostDir) -> list[RosterEntry]:
    """Return all ranks added so far, including those that have left."""
    return _read(directory.ranks)


def close_roster(directory: HostDir) -> list[RosterEntry]:
    """Make it impossible to add ranks, and return those added until now."""
    closed = directory.ranks.with_name("ranks.closed")
    with contextlib.suppress(FileNotFoundError):  # closed already
        os.rename(directory.ranks, closed)
    return _read(closed)


def _read(ranks: Path) -> list[RosterEntry]:
    entries = (_entry(path) for path in sorted(ranks.iterdir()))
    return [entry for entry in entries if entry is not None]


def _entry(path: Path) -> RosterEntry | None:
    """Read one file. Return None if it is a draft, or was just renamed: then the bell rings again."""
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
