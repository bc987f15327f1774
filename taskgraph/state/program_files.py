"""The files that a run's results depend on: the source of the program, and what its driver has read."""

from __future__ import annotations

import os
import sys
import zlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import filterfalse
from typing import NamedTuple

from taskgraph.core.checkpoints.beginning import FILE
from taskgraph.core.system.file_digests import MOST_HASHED, digest_of_file
from taskgraph.core.system.file_use import FILE_USE
from taskgraph.core.system.origin import own_work, source_files
from taskgraph.state.audit import files_overwritten, files_read

_MOST_BYTES = 4 * MOST_HASHED
"""Input files beyond this many bytes are left out. A driver may open many large files, and read little of each."""

_of_sources: dict[str, str] = {}
"""The first digest of each source file. A later edit does not change the code that this process runs."""


class ProgramFile(NamedTuple):
    """A file, and its digest. `role` identifies it in another run, even if the program has moved."""

    role: str
    path: str
    digest: str


def program_files(*, with_inputs: bool) -> list[ProgramFile]:
    """Return the source files that have been imported, and perhaps the files that have been read but not written."""
    with own_work():
        found = _sources(list(sys.modules))
        others, room = {*files_overwritten(), *(one.path for one in found)}, _MOST_BYTES
        for path in filterfalse(FILE_USE.is_of_earlier_job, files_read() if with_inputs else ()):
            with suppress(OSError):
                cost = size if (size := os.path.getsize(path)) <= MOST_HASHED else 0
                if path not in others and cost <= room:
                    room -= cost
                    found.append(ProgramFile(f"{path}, which the driver reads", path, digest_of_file(path)))
    return [one for one in found if one.digest]


def _sources(modules: Iterable[str]) -> list[ProgramFile]:
    found = []
    for name, path in source_files(modules):
        if path not in _of_sources:
            _of_sources[path] = digest_of_file(path)
        found.append(ProgramFile(f"of the module {name}", path, _of_sources[path]))
    return found


def versions_of(files: Iterable[ProgramFile]) -> dict[str, int]:
    """Return a number for each file, by its role. Checkpoints store them with the files that task 0 began with."""
    return {one.role: zlib.crc32(one.digest.encode()) for one in files}


def changed_since(began: Mapping[str, int], files: Sequence[ProgramFile]) -> list[str]:
    """Return the paths of those files that had other contents when a checkpoint's task 0 began."""
    now = versions_of(files)
    return [one.path for one in files if began.get(FILE + one.role, now[one.role]) != now[one.role]]


def read_script() -> None:
    """Take the digest of the script. A driver may take minutes to reach its job, and the user may edit it meanwhile."""
    with own_work():
        _sources(["__main__"])
