"""Read and write the log files in a journal's directory.

Each process writes its own log for each segment, so the history of a job is spread over many files. This module puts
their records back in order. Segment N begins at boundary N, and the directory contains:

- ``N.RANK.PROCESS.log``: the records of one process in segment N, written by the compiled library.
- ``N.log``: the records of segment N that Python writes.
- ``N-M.log``: the merged records of the segments N to M.
- ``N.*.unrecorded``: a marker for a record that could not be written, as on a full disk. It is a symbolic link to the
  affected path. ``N.0.unrecorded`` is a plain file, and means that any path may be affected.
- Any other name that begins with N: a copy of old content.
- ``owners``: a summary of the segments that were trimmed away. It holds the `Standing` of each file, which says whether
  the file belongs to the job and how the job left it.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from operator import attrgetter
from pathlib import Path

from taskgraph.data_classes import NamedTuple
from taskgraph.loops.outputs.ownership import Ownership, Standing
from taskgraph.loops.outputs.records import LOOP, START, WITH_COPY, Change, DamagedJournal, decode, encode

_LOG = re.compile(r"(\d+)(?:-(\d+))?(?:\.[0-9a-f.]+)?\.(?:log|unrecorded)")
_TRIES = 3
_OF_SEGMENT = re.compile(r"(\d+)[-.][0-9a-z.]+")


class LogSpan(NamedTuple):
    """The segments `first` to `last`, and the names of their log files. Only a merged log spans several segments."""

    first: int
    last: int
    names: tuple[str, ...]


class ChangeLogs:
    """The logs in one directory: a job's journal, or the start directory of a launch."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def spans(self) -> list[LogSpan]:
        """Return the spans of the logs, oldest first.

        A kill during a merge can leave the original logs beside the merged one. Such leftovers are skipped.
        """
        names: dict[tuple[int, int], list[str]] = {}
        for found in filter(None, map(_LOG.fullmatch, sorted(os.listdir(self.directory)))):
            names.setdefault((int(found[1]), int(found[2] or found[1])), []).append(found[0])
        spans, end = [], 0
        for first, last in sorted(names, key=lambda pair: (pair[0], -pair[1])):
            if first >= end:
                spans.append(LogSpan(first, last, tuple(names[first, last])))
                end = last + 1
        return spans

    def read(self, spans: Iterable[LogSpan], *, is_strict: bool = True, locates: bool = False) -> list[Change]:
        """Return the records of `spans`, in order.

        With `locates`, the name of each copy is prefixed with this directory's name. Records from several sibling
        directories can then be mixed, and their copies still be found.

        Raises
        ------
        DamagedJournal
            A log is damaged, and `is_strict` is set. Otherwise damaged lines are skipped.
        """
        records = [record for span in spans for record in self._read(span, is_strict=is_strict)]
        return list(map(self._located, records)) if locates else records

    def read_start(self) -> list[Change]:
        """Return all records of a start directory, as `read` does with `locates`. A missing directory has none."""
        try:
            records = self.read(self.spans(), is_strict=False, locates=True)
        except OSError:
            return []
        return [one._replace(phase=START) if one.kind == "unrecorded" else one for one in records]

    def _read(self, span: LogSpan, *, is_strict: bool) -> list[Change]:
        logs, unrecorded = [], set()
        for name in span.names:
            with suppress(FileNotFoundError):
                if name.endswith(".log"):
                    logs.append(decode((self.directory / name).read_bytes(), is_strict=is_strict))
                else:
                    unrecorded.add(os.readlink(self.directory / name) if (self.directory / name).is_symlink() else "")
        records = [record for log in logs for record in log]
        if len(logs) > 1:
            records.sort(key=attrgetter("stamp"))
        return _with_unrecorded(records, unrecorded) if unrecorded else records

    def _located(self, record: Change) -> Change:
        if record.kind in WITH_COPY and record.other:
            return record._replace(other=f"{self.directory.name}/{record.other}")
        return record

    def owners(self) -> tuple[int, Ownership]:
        """Return the first segment that has not been trimmed, and the ownership of the files at its beginning."""
        try:
            trimmed, files, first = json.loads((self.directory / "owners").read_bytes())
            return trimmed, Ownership(((path, Standing(*one)) for path, one in files.items()), first.items())
        except FileNotFoundError:
            return 0, Ownership()
        except (ValueError, TypeError):
            raise DamagedJournal("its list of files is damaged") from None

    def ownership(self, spans: Iterable[LogSpan], more: Iterable[Change] = (), *, is_strict: bool = True) -> Ownership:
        """Return the ownership of the files after `spans`, followed by the records `more`.

        `spans` must be a prefix of the result of `spans()`, since the replay starts from the summary in ``owners``.
        """
        try:
            trimmed, ownership = self.owners()
        except DamagedJournal:
            if is_strict:
                raise
            trimmed, ownership = 0, Ownership()
        for record in (*self.read((one for one in spans if one.first >= trimmed), is_strict=is_strict), *more):
            ownership.take(record)
        return ownership

    def copies(self) -> list[tuple[int, os.DirEntry[str]]]:
        """Return the segment and the directory entry of each copy, oldest first."""
        with os.scandir(self.directory) as entries:
            named = ((_OF_SEGMENT.fullmatch(one.name), one) for one in entries if not _LOG.fullmatch(one.name))
            return sorted(((int(found[1]), one) for found, one in named if found), key=lambda pair: pair[0])

    def make_directory(self) -> None:
        """Create the directory, with retries: another job that is ending may remove its empty parents at any moment."""
        for _ in range(_TRIES):
            with suppress(FileNotFoundError):
                return self.directory.mkdir(0o700, parents=True, exist_ok=True)
        return self.directory.mkdir(0o700, parents=True, exist_ok=True)

    def append(self, segment: int, records: Iterable[Change]) -> None:
        """Append `records` to Python's log of `segment`. With timestamp 0, they sort before the library's records."""
        self.make_directory()
        with (self.directory / f"{segment}.log").open("ab", buffering=0) as log:
            log.write(encode(records))

    def replace(self, name: str, content: bytes) -> None:
        """Replace the content of the file `name` atomically."""
        (self.directory / f"next.{name}").write_bytes(content)
        (self.directory / f"next.{name}").replace(self.directory / name)

    def remove(self, first: int, last: float, but: Collection[str] = ()) -> None:
        """Remove the logs and copies of the segments `first` to `last` inclusive, except the names in `but`."""
        for name in os.listdir(self.directory):
            found = _OF_SEGMENT.fullmatch(name)
            if found and first <= int(found[1]) <= last and name not in but:
                (self.directory / name).unlink(missing_ok=True)


def _with_unrecorded(records: Iterable[Change], paths: Collection[str]) -> list[Change]:
    """Add ``unrecorded`` records for `paths`, the files that have a change missing from the log.

    It is not known when the missing change happened. So one such record goes before each record of the file, and
    another one at the very end.
    """
    found = []
    for record in records:
        if record.paths[-1] in paths and record.kind != "boundary":
            found.append(Change("unrecorded", LOOP, "", record.paths[-1]))
        found.append(record)
    return [*found, *(Change("unrecorded", LOOP, "", path) for path in sorted(paths))]
