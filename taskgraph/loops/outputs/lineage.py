"""Detect a resume from a checkpoint whose history the output files no longer share.

Suppose that a user rewinds a job to checkpoint 10, and later resumes from the old checkpoint 20. The rewind has undone
the old segments 10 to 20, and the new launch has reused their numbers, so the journal cannot restore the files of the
old checkpoint 20. To detect this, the journal lists the segment from which each launch resumed, and each snapshot names
the launch that took it.
"""

from __future__ import annotations

import json
from collections.abc import Collection

from taskgraph.data_classes import NamedTuple
from taskgraph.loops.outputs.logs import ChangeLogs

_MOST_RESUMES, _MOST_PATHS = 20, 1000


class ResumeEntry(NamedTuple):
    """One resume: the segment that it resumed from, the id of its launch, and the files that it rolled back."""

    segment: int
    launch: int
    undone: list[str]


class Lineage:
    """The list of resumes that led to the present state of the files, stored in the journal's file ``resumes``."""

    def __init__(self, logs: ChangeLogs) -> None:
        self._logs, self._file = logs, logs.directory / "resumes"

    def _read(self) -> list[ResumeEntry]:
        try:
            return [ResumeEntry(*one) for one in json.loads(self._file.read_bytes())]
        except (OSError, ValueError):
            return []

    def branch_before(self, segment: int, launch: int) -> ResumeEntry | None:
        """Return the resume that abandoned the boundary `segment` taken by `launch`, or None if it was not abandoned.

        The boundary is valid if `launch` is the last launch that resumed from an earlier segment.
        """
        last = next((one for one in reversed(self._read()) if one.segment < segment), None)
        return None if last is None or last.launch == launch else last

    def note(self, segment: int, launch: int, undone: Collection[str]) -> None:
        """Record that `launch` resumes from `segment`, and rolls back the files `undone`.

        The new entry replaces the entries of resumes from `segment` or later, and inherits their files.
        """
        resumes = self._read()
        paths = {*undone, *(path for one in resumes if one.segment >= segment for path in one.undone)}
        resumes = [one for one in resumes if one.segment < segment]
        resumes.append(ResumeEntry(segment, launch, sorted(paths)[:_MOST_PATHS]))
        try:
            self._logs.replace(self._file.name, json.dumps(resumes[-_MOST_RESUMES:]).encode())
        except OSError:
            # Without the new entry, the old list would make this launch's boundaries look abandoned.
            self._file.unlink(missing_ok=True)
