"""Files beside the jobs of a store that say how their program has ended.

A *series* is the runs of one command up to the first that ends in order. A killed program can write nothing, so it is
the other way round: the first run creates a file, and the orderly end removes it. A finished job whose series still has
its file belongs to an interrupted program.

::

    <url>/.unfinished.<command>     the id of the series
    <url>/.requeued.<batch job>     the restart for which taskgraph has requeued a Slurm job, and why
    <url>/.repeated.<series>        the finished jobs that were computed again; after a requeue, <batch job>

Sweepers use this module too, so it does not import NumPy.
"""

from __future__ import annotations

import os
from contextlib import nullcontext, suppress

from taskgraph.core.checkpoints.default_folder import DEFAULT_FOLDER
from taskgraph.core.checkpoints.place import locate
from taskgraph.core.checkpoints.store_errors import converted_errors
from taskgraph.core.system import slurm
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import TaskgraphError


class StoreMark(NamedTuple):
    """One such file. `read` and `write` raise `CheckpointError` if the store fails."""

    url: str
    name: str

    def read(self) -> str:
        """Return its text, which is empty if there is no such file."""
        place = locate(self.url, os.environ)
        if DEFAULT_FOLDER.is_missing(place.path):
            return _held.get(self, "")
        with converted_errors(place.shown, f"read {self.name}"), suppress(FileNotFoundError, NotADirectoryError):
            place.fs.invalidate_cache()
            with suppress(PermissionError) if place.is_local else nullcontext():  # the file is another user's
                if place.is_local:  # NFS then forgets what it knew of the directory
                    os.close(os.open(place.path, os.O_RDONLY | os.O_DIRECTORY))
                if place.fs.info(path := f"{place.path}/{self.name}")["type"] == "file":
                    return str(place.fs.cat_file(path).decode(errors="replace"))
        return ""

    def write(self, text: str) -> None:
        """Replace its text."""
        place = locate(self.url, os.environ)
        if DEFAULT_FOLDER.hold(f"{place.path}/{self.name}", lambda: self.write(text)):
            _held[self] = text
            return
        if place.is_local:  # in a shared directory, it might be another user's link
            self.remove()
        with converted_errors(place.shown, f"write {self.name}"):
            with place.fs.open(f"{place.path}/{self.name}", "xb" if place.is_local else "wb") as file:
                file.write(text.encode())

    def remove(self) -> None:
        """Remove the file."""
        with suppress(Exception):
            place = locate(self.url, os.environ)
            if not DEFAULT_FOLDER.hold(path := f"{place.path}/{self.name}", lambda: None):
                place.fs.rm_file(path)


_held: dict[StoreMark, str] = {}
"""The texts that wait for the default folder to be opened."""


def series_mark(url: str, command: str) -> StoreMark:
    """Return the file of a command's series, given a digest of the command."""
    return StoreMark(url, f".unfinished.{command}")


def note_requeue(url: str, why: str) -> None:
    """Leave the reason for a requeue to the next run of this batch job, whose output may replace that of this one."""
    with suppress(TaskgraphError):  # it only explains the restart
        _requeue_mark(url).write(f"{slurm.restarts(os.environ) + 1} {why}")


def why_requeued(url: str) -> str:
    """Return why taskgraph has brought about this run of the batch job. Empty: it has not, or that is unknown."""
    if not slurm.in_batch_job(os.environ) or not (restarts := slurm.restarts(os.environ)):
        return ""
    with suppress(TaskgraphError):
        restart, _, why = _requeue_mark(url).read().partition(" ")
        return why if restart == str(restarts) else ""
    return ""


def series_repeats_mark(url: str, series: str) -> StoreMark:
    """Return the file with the `Repeats` of a series. Its name is empty if the program has no series."""
    return StoreMark(url, series and f".repeated.{series}")


def repeats_mark(url: str, series: str) -> StoreMark:
    """Return the file with the `Repeats` of this run. A requeued batch job has one for all of its commands."""
    is_requeued = slurm.in_batch_job(os.environ) and slurm.restarts(os.environ)
    return series_repeats_mark(url, slurm.job_id(os.environ) if is_requeued else series)


def _requeue_mark(url: str) -> StoreMark:
    return StoreMark(url, f".requeued.{slurm.job_id(os.environ)}")
