"""The lines of a journal's logs. `taskgraph/_native/journal/` writes most of them, each before the change it describes.

=========  =============================================================================================================
kind       says of `path`
=========  =============================================================================================================
new        a process makes the file, and has it open
open       a process opens it for writing; `size` and `time` are as it finds them
rewrite    the same, and it empties the file
emptied    a process that has it open has replaced all its content
size       it is open, and has this `size`
bytes      `size` bytes at `offset` are overwritten; the file `other` of the journal has the old ones at `at`
left       a process has closed it, with this `size` and `time`
made       a link is made, or a file arrives from a place that is not followed
mkdir      a directory is made
removed    the name is removed; the file `other` of the journal is the old file
rmdir      the directory is removed; `offset` is its mode
renamed    the file `other` gets this name
moved      the directory `other` gets this name
failed     the last `offset` records of this process and path did not happen
ours       a resume has left the job's file with this `size` and `time`
shared     somebody else has changed the job's file
boundary   the log follows that of segment `offset`
=========  =============================================================================================================
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterable
from typing import NamedTuple
from urllib.parse import quote_from_bytes, unquote_to_bytes

START, LOOP, COMMIT = "s", "l", "c"
"""The phases: the code before the loop, all that follows it, and the calls of `taskgraph.on_commit`."""

WITH_COPY = ("bytes", "removed")
"""The kinds whose `other` names a file of the journal. If it is empty, the old content was not kept."""


class DamagedJournal(Exception):
    """A journal does not say all that has happened since a boundary."""


class Change(NamedTuple):
    """One line. Paths below the working directory are relative, so a copy of a run works on its own files."""

    kind: str
    phase: str
    process: str
    path: str
    other: str = ""
    size: int = 0
    time: int = 0
    offset: int = 0
    at: int = 0

    @property
    def paths(self) -> tuple[str, ...]:
        """The files of the program that it concerns."""
        return (self.path, self.other) if self.kind in ("renamed", "moved") else (self.path,)


def encode(records: Iterable[Change]) -> bytes:
    """Return the lines of some records."""
    lines = (
        " ".join([*one[:3], *(quote_from_bytes(os.fsencode(path)) for path in one[3:5]), *map(str, one[5:])]).encode()
        for one in records
    )
    return b"".join(b"\n%s %08x;" % (line, zlib.adler32(line)) for line in lines)


def decode(log: bytes) -> list[Change]:
    """Return the records of the changes that may have happened.

    A line without its end is skipped: the process died while it wrote that, and so before it made the change.

    Raises
    ------
    DamagedJournal
        A line is not as it was written.
    """
    records: list[Change] = []
    torn, *lines = log.split(b"\n")
    for line in lines:
        if b";" not in line:
            continue
        if line[-10:] != b" %08x;" % zlib.adler32(line[:-10]):
            raise DamagedJournal("a line of it is damaged")
        kind, phase, process, path, other, *numbers = line[:-10].split(b" ")
        record = Change(kind.decode(), phase.decode(), process.decode(), _path(path), _path(other), *map(int, numbers))
        if record.kind == "failed":
            _withdraw(records, record)
        else:
            records.append(record)
    if torn:
        raise DamagedJournal("a file of it is no log")
    return records


def _path(field: bytes) -> str:
    return os.fsdecode(unquote_to_bytes(field) if b"%" in field else field)


def _withdraw(records: list[Change], failed: Change) -> None:
    count = failed.offset
    for at in reversed(range(len(records))):
        if records[at][2:4] == failed[2:4] and records[at].kind != "bytes":
            del records[at]
            if not (count := count - 1):
                return


def rebased(path: str, old: str, new: str) -> str:
    """Return what a path becomes when the directory `old` gets the name `new`."""
    return new + path[len(old) :] if is_within(path, old) else path


def is_within(path: str, directory: str) -> bool:
    """Return whether a path is a directory, or lies below it."""
    return path == directory or path.startswith(f"{directory}/")
