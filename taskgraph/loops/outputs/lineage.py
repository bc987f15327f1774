"""Tell whether a boundary is one that the files have come through.

After a rewind the numbers of the segments are used again. So a journal notes from which segment each launch has
resumed, and a snapshot notes which launch has taken it.
"""

from __future__ import annotations

import json
from collections.abc import Collection
from typing import NamedTuple

from taskgraph.loops.outputs.logs import ChangeLogs

_MOST_RESUMES, _MOST_PATHS = 20, 1000


class ResumeEntry(NamedTuple):
    """From which boundary a launch has resumed, and the files that it has taken back there."""

    segment: int
    launch: int
    undone: list[str]


class Lineage:
    """The resumes that have led to the files as they are."""

    def __init__(self, logs: ChangeLogs) -> None:
        self._logs, self._file = logs, logs.directory / "resumes"

    def _read(self) -> list[ResumeEntry]:
        try:
            return [ResumeEntry(*one) for one in json.loads(self._file.read_bytes())]
        except (OSError, ValueError):
            return []

    def branch_before(self, segment: int, launch: int) -> ResumeEntry | None:
        """Return the resume that has gone back beyond a boundary which some launch has taken. None: there is none."""
        last = next((one for one in reversed(self._read()) if one.segment < segment), None)
        return None if last is None or last.launch == launch else last

    def note(self, segment: int, launch: int, undone: Collection[str]) -> None:
        """Note that a launch resumes from a boundary."""
        resumes = self._read()
        paths = {*undone, *(path for one in resumes if one.segment >= segment for path in one.undone)}
        resumes = [one for one in resumes if one.segment < segment]
        resumes.append(ResumeEntry(segment, launch, sorted(paths)[:_MOST_PATHS]))
        try:
            self._logs.replace(self._file.name, json.dumps(resumes[-_MOST_RESUMES:]).encode())
        except OSError:  # without this entry the earlier ones would speak against the boundaries of this launch
            self._file.unlink(missing_ok=True)
