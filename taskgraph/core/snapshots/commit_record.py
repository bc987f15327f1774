"""A host's record of commits and of the end of the job. It is one shared file, with a line for each rank."""

from __future__ import annotations

import mmap
from pathlib import Path

from taskgraph._native.commits import commit_record
from taskgraph._native.commits.commit_record import LINE, CommitRecord
from taskgraph.core.protocol.failover import Over
from taskgraph.core.protocol.inventory import NO_COMMIT, CommitPoint
from taskgraph.core.system.files import create_shared, open_shared


class CommitRecords:
    """The commit records of all ranks of one host, by local index."""

    def __init__(self, memory: mmap.mmap) -> None:
        self._memory = memory

    @classmethod
    def create(cls, path: Path, ranks: int) -> None:
        """Make the file for `ranks` ranks. Raises OSError like `files.create_shared`."""
        create_shared(path, ranks * LINE).close()

    @classmethod
    def open(cls, path: Path) -> CommitRecords:
        """Map a file that `create` made. Raises ValueError if it is not such a file."""
        return cls(open_shared(path, LINE))

    def line(self, index: int) -> CommitRecord:
        """Return the record that one rank writes."""
        return CommitRecord(self._memory, index)

    def read(self) -> tuple[CommitPoint, Over | None]:
        """Return the newest commit that any rank has recorded, and how the job ended if a rank has recorded that."""
        records = commit_record.read(self._memory)
        newest = max((CommitPoint(*record[:5]) for record in records), default=NO_COMMIT)
        generation, status = max((record[5:7] for record in records), default=(-1, 0))
        return newest, None if generation < 0 else Over(generation, status)

    def close(self) -> None:
        """Unmap the file. Call it when no rank writes to it any more."""
        self._memory.close()
