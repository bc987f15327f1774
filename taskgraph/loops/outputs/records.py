"""The record format of the journal, which logs each change to a file so that a resume can roll the change back.

A record is one line of a log. The C library in `taskgraph/_native/journal/` writes most records, each before the change
that it announces. The whole package uses these terms:

- A *launch* is one execution of the program. A job that fails and resumes has several launches.
- The *setup code* is the code before the loop, which every launch runs again. Identifiers call it the "start".
- A *segment* is the part of the journal from one boundary to the next.
- A *copy* is old file content that the journal has saved in its own directory.
- A path is *tracked* ("followed" in identifiers) if changes to it are recorded.

The fields of a `Change` depend on its kind. Unless the table says otherwise, `size` and `time` are the file's size and
modification time (mtime).

========== ============================================================================================================
kind       what the record says about the file at `path`
========== ============================================================================================================
new        A process creates the file and has it open. `size` and `time` together hold a `Progress`. `offset` is 1 if a
           child process opens it to append.
open       A process opens the file for writing, and finds it with this `size` and `time`.
rewrite    Like ``open``, but the process also empties the file. In ``new``, ``open`` and ``rewrite``, `at` is 1 if
           the library counts the descriptor's writes in a ``wrote`` record.
wrote      One descriptor has appended `offset` bytes, and has written up to position `size`, no later than `time`.
           `at` is 1 if a thread other than the main thread took part. Each write updates this line in place.
blind      From here on, writes to the file bypass the library and are not counted.
cut        A process sets the file's size, as with ``ftruncate``.
emptied    A process that has the file open has replaced all of its content.
size       The file is open, and has this `size` and `time`. `at` is a checksum of its last bytes, or 0.
bytes      `size` bytes at `offset` are overwritten. The old bytes are in the copy named `other`, at position `at`.
left       A process has closed the file, leaving it with this `size` and `time`.
drained    At the boundary, an adapter has waited for the background thread that writes the file.
made       A link is created, or a file is moved here from an untracked path.
mkdir      A directory is created.
removed    The file is removed. The copy named `other` is the old file.
rmdir      The directory is removed. `offset` is its mode.
renamed    The file `other` is renamed to `path`.
moved      The directory `other` is renamed to `path`.
exchanged  `path` and `other` swap their names.
cached     The file is written, but is not tracked because it is in a cache directory.
failed     A call has failed, so the last `offset` records of this process for this path did not happen.
unrecorded A change to the file is missing from the log. If `path` is empty, any file may be affected.
disturbed  Another writer changed the file at this point. When logs are merged, this record replaces the sizes and
           times that revealed the change.
ours       The job owns the file, and a resume left it with this `size` and `time`. If the file was not rolled back,
           `other` is the reason.
shared     The job owned the file, but another writer has changed it.
gone       A resume has found that the job does not own the file, or that the file is missing.
boundary   This log follows the log of segment `offset`. The record has no path.
========== ============================================================================================================
"""

from __future__ import annotations

import os
import zlib
from collections.abc import Iterable
from urllib.parse import quote_from_bytes, unquote_to_bytes

from taskgraph.data_classes import NamedTuple

START, LOOP, CHILD, COMMIT = "s", "l", "k", "c"
"""The phases, which say what made a change.

In order: the setup code, all code from the first loop on, its child processes, and callbacks of `taskgraph.on_commit`.
"""

WITH_COPY = ("bytes", "removed")
"""The kinds of record in which `other` names a copy. If `other` is empty, the old content was not saved."""
NOT_NEEDED = -1
"""The value of `at` in a `WITH_COPY` record whose content was not saved because no rollback would undo the change."""

MAKES = ("new", "made")
"""The kinds of record that create a file or a link."""
FINDS = ("open", "size", "rewrite")
"""The kinds of record that give the size of a file before a change."""
FACTS = ("ours", "shared", "gone")
"""The kinds of record that a rollback writes to say who owns a file. They replace the logs that were undone."""
NOTES = ("wrote", "blind", "cut", "left", "drained")
"""The kinds of record that only add details to a change that another record has announced."""

Progress = tuple[int, int]
"""How far a program has come: the number of steps in all finished outermost loops, and a step of the current loop.

A record that creates a file carries the progress at which the step that creates the file is certain to be over.
"""


class DamagedJournal(Exception):
    """A journal is damaged, so it does not list all changes since a boundary."""


class Change(NamedTuple):
    """One record of a log. The module docstring explains the fields for each kind.

    Paths below the working directory are relative, so that a run whose directory was copied rolls back its own files
    and not the original's. `stamp` is the time at which the record was written, and orders the records of different
    processes. Records that Python writes have a `stamp` of 0.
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
        """The paths that the record affects. For a rename, the new name comes first and the old name last."""
        return (self.path, self.other) if self.kind in ("renamed", "moved", "exchanged") else (self.path,)


def encode(records: Iterable[Change]) -> bytes:
    """Return `records` as log lines, each of which ends with a checksum and a semicolon."""
    lines = (
        " ".join([*one[:3], *(quote_from_bytes(os.fsencode(path)) for path in one[3:5]), *map(str, one[5:])]).encode()
        for one in records
    )
    return b"".join(b"\n%s %08x;" % (line, zlib.adler32(line)) for line in lines)


def decode(log: bytes, *, is_strict: bool = True) -> list[Change]:
    """Parse a log, and return the records of all changes that may have happened.

    An incomplete line is skipped: its process died while writing the line, and therefore before making the change.
    Records that a ``failed`` record withdraws are left out too.

    Raises
    ------
    DamagedJournal
        A line is corrupt and `is_strict` is true. Without `is_strict`, corrupt lines are skipped.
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
    """Delete from `records` the announcements of the call that has `failed`."""
    count = failed.offset
    for at in reversed(range(len(records))):
        if records[at][2:4] == failed[2:4] and records[at].kind not in ("bytes", *NOTES):
            del records[at]
            if not (count := count - 1):
                return


def rebased(path: str, old: str, new: str) -> str:
    """Return the new name of `path` after the directory `old` is renamed to `new`."""
    return new + path[len(old) :] if is_within(path, old) else path


def is_within(path: str, directory: str) -> bool:
    """Return whether `path` is `directory` itself or lies below it."""
    return path == directory or path.startswith(f"{directory}/")


def born_of(name: str) -> int:
    """Return the start time of a job, in nanoseconds, from the `name` of its journal. Return 0 if the name has none."""
    _, *more = name.rpartition(".")[2].split("-")
    return int(more[-1], 16) if more else 0
