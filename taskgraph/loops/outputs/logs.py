"""The logs in the directory of a journal, and what is known of the files before the oldest of them.

Segment N begins at boundary N. Its records are in ``N.log``, which Python writes, and in one ``N.RANK.PROCESS.log`` for
each process. ``N-M.log`` has those of several segments, and ``owners`` stands for the segments that were trimmed. A
link ``N.*.unrecorded`` names a file whose record was not written. Other files whose names begin with N are copies.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Iterable
from contextlib import suppress
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from taskgraph.loops.outputs.ownership import Ownership, Standing
from taskgraph.loops.outputs.records import LOOP, START, WITH_COPY, Change, DamagedJournal, decode, encode

_LOG = re.compile(r"(\d+)(?:-(\d+))?(?:\.[0-9a-f.]+)?\.(?:log|unrecorded)")
_TRIES = 3
_OF_SEGMENT = re.compile(r"(\d+)[-.][0-9a-z.]+")


class LogSpan(NamedTuple):
    """Some segments, and the files that have their records."""

    first: int
    last: int
    names: tuple[str, ...]


class ChangeLogs:
    """The logs in a directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def spans(self) -> list[LogSpan]:
        """Return the logs in order, without those that a kill has left behind after they were merged or trimmed."""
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
        """Return the records of some spans. With `locates`, the names of copies begin with that of this directory.

        Raises
        ------
        DamagedJournal
            Only if `is_strict`.
        """
        records = [record for span in spans for record in self._read(span, is_strict=is_strict)]
        return list(map(self._located, records)) if locates else records

    def read_start(self) -> list[Change]:
        """Return the records of the code before the loop, with located copies. The directory need not exist."""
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
        return _with_holes(records, unrecorded) if unrecorded else records

    def _located(self, record: Change) -> Change:
        if record.kind in WITH_COPY and record.other:
            return record._replace(other=f"{self.directory.name}/{record.other}")
        return record

    def owners(self) -> tuple[int, Ownership]:
        """Return the first segment that was not trimmed, and the standing of the files before it."""
        try:
            trimmed, files, first = json.loads((self.directory / "owners").read_bytes())
            return trimmed, Ownership(((path, Standing(*one)) for path, one in files.items()), first.items())
        except FileNotFoundError:
            return 0, Ownership()
        except (ValueError, TypeError):
            raise DamagedJournal("its list of files is damaged") from None

    def ownership(self, spans: Iterable[LogSpan], more: Iterable[Change] = (), *, is_strict: bool = True) -> Ownership:
        """Return the standing of the files after some of the first spans, and some more records."""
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
        """Return the copies with their segments, the oldest first."""
        with os.scandir(self.directory) as entries:
            named = ((_OF_SEGMENT.fullmatch(one.name), one) for one in entries if not _LOG.fullmatch(one.name))
            return sorted(((int(found[1]), one) for found, one in named if found), key=lambda pair: pair[0])

    def make_directory(self) -> None:
        """Make the directory. A neighbour that ends may remove its empty parents at any moment."""
        for _ in range(_TRIES):
            with suppress(FileNotFoundError):
                return self.directory.mkdir(0o700, parents=True, exist_ok=True)
        return self.directory.mkdir(0o700, parents=True, exist_ok=True)

    def append(self, segment: int, records: Iterable[Change]) -> None:
        """Add records to the log of a segment. They count as its first ones."""
        self.make_directory()
        with (self.directory / f"{segment}.log").open("ab", buffering=0) as log:
            log.write(encode(records))

    def replace(self, name: str, content: bytes) -> None:
        """Give a file a new content at once."""
        (self.directory / f"next.{name}").write_bytes(content)
        (self.directory / f"next.{name}").replace(self.directory / name)

    def remove(self, first: int, last: float, but: Collection[str] = ()) -> None:
        """Remove the logs and the copies of some segments."""
        for name in os.listdir(self.directory):
            found = _OF_SEGMENT.fullmatch(name)
            if found and first <= int(found[1]) <= last and name not in but:
                (self.directory / name).unlink(missing_ok=True)


def _with_holes(records: Iterable[Change], paths: Collection[str]) -> list[Change]:
    """Say of some files that a change is missing. It may have been before any of their records, or after all."""
    found = []
    for record in records:
        if record.paths[-1] in paths and record.kind != "boundary":
            found.append(Change("unrecorded", LOOP, "", record.paths[-1]))
        found.append(record)
    return [*found, *(Change("unrecorded", LOOP, "", path) for path in sorted(paths))]
