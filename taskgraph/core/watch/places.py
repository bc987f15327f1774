"""Where the record of a live job is on its machine: in the private directory of its supervisor, or else of a host."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from taskgraph.core.engine.host.stale_runs import in_use
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.core.system.user_directory import user_files
from taskgraph.core.watch.record_place import RecordPlace

HOST = "host"
"""A file beside the record, with the path of the directory of the recorder's host."""


def open_live_place(directory: HostDir, attempt: SupervisedAttempt | None) -> RecordPlace:
    """Make the place. That of a supervisor outlives the attempt."""
    if attempt is not None and attempt.supervisor() is not None:
        path = attempt.directory / f".watch.{attempt.job}"
    else:
        path = directory.path / ".watch.0"
    with suppress(OSError):
        path.mkdir(mode=0o700)
    return RecordPlace(path)


def live_places(base: Path) -> list[RecordPlace]:
    """Return the places of this user's jobs that have a process on this machine."""
    places = []
    for directory in user_files(base):
        with suppress(OSError):  # the job has just ended
            found = sorted(directory.glob(".watch.*"))
            places += [RecordPlace(path) for path in found if in_use(directory)]
    return places
