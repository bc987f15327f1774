"""The lines of a journal's logs. `taskgraph/_native/journal/` writes most of them, each before the change it describes.

=========  =============================================================================================================
kind       says of `path`
=========  =============================================================================================================
new        a process makes the file, and has it open; `size` and `time` are a `Progress` (see there)
open       a process opens it for writing; `size` and `time` are as it finds them
rewrite    the same, and it empties the file. In these three, `at` is 1 if its writes are counted in ``wrote``
wrote      one descriptor has appended `offset` bytes, has written up to `size`, and did so no later than `time`;
           `at` is 1 if a thread other than the main one took part. The line is updated at each write
blind      from here on its writes are not counted
cut        a process sets its size
emptied    a process that has it open has replaced all its content
size       it is open, and has this `size` and `time`; `at` is a fingerprint of its last bytes, or 0
bytes      `size` bytes at `offset` are overwritten; the file `other` of the journal has the old ones at `at`
left       a process has closed it, with this `size` and `time`
drained    an adapter has waited at the boundary for the thread that writes it
made       a link is made, or a file arrives from a place that is not followed
mkdir      a directory is made
removed    the name is removed; the file `other` of the journal is the old file
rmdir      the directory is removed; `offset` is its mode
renamed    the file `other` gets this name
moved      the directory `other` gets this name
exchanged  it swaps its name with `other`
cached     it lies in a cache, and is written
failed     the last `offset` records of this process and path did not happen
unrecorded a change to it is not in the log. Without a path, that may be any file
disturbed  somebody else changes it here. This stands for the records that have shown it, when logs are merged
ours       a resume has left the job's file with this `size` and `time`; `other` is why it has not gone back
shared     somebody else has changed the job's file
gone       a resume has found that it is not the job's, or missing
boundary   the log follows that of segment `offset`
=========  =============================================================================================================
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterable
from typing import NamedTuple
from urllib.parse import quote_from_bytes, unquote_to_bytes

HOME = ".taskgraph-outputs"
"""The directory of all journals, within the working directory."""

START, LOOP, CHILD, COMMIT = "s", "l", "k", "c"
"""The phases: the code before the loop, all that follows it, its child processes, and `taskgraph.on_commit`."""

WITH_COPY = ("bytes", "removed")
"""The kinds whose `other` names a file of the journal. If it is empty, the old content was not kept."""
NOT_NEEDED = -1
"""Their `at` if it was not kept because the change would not be undone."""

MAKES = ("new", "made")
FINDS = ("open", "size", "rewrite")
"""The kinds that say which size a file had before a change."""
FACTS = ("ours", "shared", "gone")
NOTES = ("wrote", "blind", "cut", "left", "drained")
"""The kinds that only describe a change which another record has announced."""

Progress = tuple[int, int]
"""How far a program is: the steps of the outermost loops that have ended, and a step of the current one.

The record that makes a file has the progress by which the step that makes it is over.
"""


class DamagedJournal(Exception):
    """A journal does not say all that has happened since a boundary."""


class Change(NamedTuple):
    """One line. Paths below the working directory are relative, so a copy of a run works on its own files.

    `stamp` is the time of the record, which orders those of several processes. It is 0 in those that Python writes.
    """

    kind: str
    phase: str
    process: str
    path: str
    other: str = ""
    size: int = 0
    time: int = 0
    offset: int = 0
    at: int = 0
    stamp: int = 0

    @property
    def paths(self) -> tuple[str, ...]:
        """The files of the program that it concerns."""
        return (self.path, self.other) if self.kind in ("renamed", "moved", "exchanged") else (self.path,)


def encode(records: Iterable[Change]) -> bytes:
    """Return the lines of some records."""
    lines = (
        " ".join([*one[:3], *(quote_from_bytes(os.fsencode(path)) for path in one[3:5]), *map(str, one[5:])]).encode()
        for one in records
    )
    return b"".join(b"\n%s %08x;" % (line, zlib.adler32(line)) for line in lines)


def decode(log: bytes, *, is_strict: bool = True) -> list[Change]:
    """Return the records of the changes that may have happened.

    A line without its end is skipped: the process died while it wrote that, and so before it made the change.

    Raises
    ------
    DamagedJournal
        A line is not as it was written. Unless `is_strict`, it is skipped.
    """
    records: list[Change] = []
    torn, *lines = log.split(b"\n")
    for line in lines:
        if b";" not in line:
            continue
        if line[-10:] != b" %08x;" % zlib.adler32(line[:-10]):
            if is_strict:
                raise DamagedJournal("a line of it is damaged")
            continue
        kind, phase, process, path, other, *numbers = line[:-10].split(b" ")
        record = Change(kind.decode(), phase.decode(), process.decode(), _path(path), _path(other), *map(int, numbers))
        if record.kind == "failed":
            _withdraw(records, record)
        else:
            records.append(record)
    if torn and is_strict:
        raise DamagedJournal("one of its files is not a log")
    return records


def _path(field: bytes) -> str:
    return os.fsdecode(unquote_to_bytes(field) if b"%" in field else field)


def _withdraw(records: list[Change], failed: Change) -> None:
    count = failed.offset
    for at in reversed(range(len(records))):
        if records[at][2:4] == failed[2:4] and records[at].kind not in ("bytes", *NOTES):
            del records[at]
            if not (count := count - 1):
                return


def rebased(path: str, old: str, new: str) -> str:
    """Return what a path becomes when the directory `old` gets the name `new`."""
    return new + path[len(old) :] if is_within(path, old) else path


def is_within(path: str, directory: str) -> bool:
    """Return whether a path is a directory, or lies below it."""
    return path == directory or path.startswith(f"{directory}/")


def born_of(name: str) -> int:
    """Return when a job began, given the name of its journal, or 0 if that does not tell."""
    _, *more = name.rpartition(".")[2].split("-")
    return int(more[-1], 16) if more else 0
