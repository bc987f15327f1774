"""Which files the program has read, listed and written: during the current job, and before it.

`taskgraph.state.file_events` reports the accesses, from any thread. Each of them adds or replaces single entries of
dictionaries, so a reader needs no lock, but has to iterate over a copy.
"""

from __future__ import annotations

import fnmatch
import os
import re
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from types import CodeType
from typing import NamedTuple

from taskgraph.core.system.fingerprints import Stamp, stamp_of
from taskgraph.core.system.origin import has_own_files, is_of_installed_library
from taskgraph.errors import UsageError

MOST_FILES = 20_000
"""How many files of each kind a process remembers of one stretch."""
_NO_DATA = re.compile(r"\..*|__pycache__|slurm-[\d_]+\.out|nohup\.out", re.DOTALL)
_LISTDIR = os.listdir  # `taskgraph.run` replaces it


class Caller(NamedTuple):
    """The libraries' modules between the program and an access, and the program's functions that were running."""

    modules: frozenset[str] = frozenset()
    functions: frozenset[CodeType] = frozenset()


class Accesses:
    """What the program has done during one stretch of its run, by absolute path.

    Attributes
    ----------
    read
        The files that it has read before it wrote to them, if it ever did, as they were at the first time.
    listed
        Directories, each joined with the pattern of the names that were asked for.
    written
        The files that it has changed, each with whether it has discarded the old content.
    updated
        Those that it has opened to change them in place, and not to append.
    is_full
        Whether it has read more files than are remembered.
    began
        The time, in nanoseconds.
    """

    def __init__(self) -> None:
        self.began, self.is_full = time.time_ns(), False
        self.updated: set[str] = set()
        self.read: dict[str, tuple[Stamp | None, Caller]] = {}
        self.listed: dict[str, None] = {}
        self.written: dict[str, bool] = {}

    def inputs(self, among: Iterable[str] | None = None) -> dict[str, tuple[Stamp | None, Caller]]:
        """Return the data that was only read. What is a library's own business may be known only by now."""
        read = self.read.copy() if among is None else {path: self.read[path] for path in among if path in self.read}
        return {
            path: (stamp, caller)
            for path, (stamp, caller) in read.items()
            if not (path in self.written or any(map(has_own_files, caller.modules)) or is_of_installed_library(path))
        }

    def add(self, later: Accesses) -> None:
        """Extend the stretch by the next one."""
        self.read |= {path: one for path, one in later.read.copy().items() if path not in self.read}
        self.is_full |= later.is_full
        self.listed |= later.listed
        self.written |= later.written


class FileUse:
    """The accesses of this process. Its run alternates between stretches of the driver and of jobs.

    Attributes
    ----------
    current, earlier
        The current stretch, and all those before it together.
    of_driver
        The earlier stretches of the driver alone.
    by_function, by_real_path
        The files that `earlier` has read: by the program's functions that were running, and by their real paths. With
        these a job need not go through the files of all jobs before it.
    forgone
        Outputs without which a job has returned, because its earlier run did not need them. Each has the job's name,
        and the stamp of whatever lies in its place.
    log
        The file into which this process has merged the log of the current job.
    """

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Begin anew, as if this were another program."""
        self.current, self.earlier, self.of_driver = Accesses(), Accesses(), Accesses()
        self.by_function: dict[CodeType, list[str]] = {}
        self.by_real_path: dict[str, list[str]] = {}
        self.forgone: dict[str, tuple[str, Stamp | None]] = {}
        self.log = ""

    def turn(self, *, ends_job: bool = False) -> Accesses:
        """Begin the next stretch. Return the one that ends."""
        ended, self.current = self.current, Accesses()
        for path, (_, caller) in ended.read.copy().items():
            if path not in self.earlier.read:
                self.by_real_path.setdefault(os.path.realpath(path), []).append(path)
                for function in caller.functions:
                    self.by_function.setdefault(function, []).append(path)
        self.earlier.add(ended)
        if not ends_job:
            self.of_driver.add(ended)
        return ended

    def is_of_earlier_job(self, path: str) -> bool:
        """Return True if a file has been read, but only by the tasks of jobs that are over."""
        return path in self.earlier.read and path not in self.of_driver.read and path not in self.current.read

    def reads(self, path: str, caller: Caller) -> None:
        """Note that a file is about to be read."""
        current = self.current
        if path not in current.read and not current.written.get(path):
            current.is_full = len(current.read) >= MOST_FILES
            if not current.is_full:
                current.read[path] = stamp_of(path), caller
        self._refuse_forgone(path)

    def lists(self, directory: str, pattern: str) -> None:
        """Note that a directory is about to be listed."""
        listing = os.path.join(directory, pattern)
        if len(self.current.listed) < MOST_FILES:
            self.current.listed[listing] = None
        for path, (_, stamp) in self.forgone.copy().items():
            if stamp is None and is_listed(path, listing):
                self._refuse_forgone(path)

    def writes(self, path: str, flags: int = os.O_TRUNC) -> None:
        """Note that a file is about to be opened with some flags for a change. To remove it is to truncate it."""
        written, replaces = self.current.written, bool(flags & os.O_TRUNC)
        if len(written) < MOST_FILES:
            written[path] = replaces or written.get(path, False)
            if not flags & (os.O_TRUNC | os.O_APPEND):
                self.current.updated.add(path)
        if replaces:
            self.forgone.pop(path, None)

    def _refuse_forgone(self, path: str) -> None:
        job, stamp = self.forgone.get(path, ("", None))
        if job and stamp_of(path) == stamp:
            raise UsageError(
                f"the program needs {path}, but job {job!r} has returned its stored results without that file, which "
                "its earlier run had not used. Run the same command again: it will then compute that job"
            )


FILE_USE = FileUse()


def is_listed(path: str, listing: str) -> bool:
    """Return whether an entry of `Accesses.listed` covers a file."""
    (directory, name), (listed, pattern) = os.path.split(path), os.path.split(listing)
    return directory == listed and fnmatch.fnmatchcase(name, pattern)


def names_in(listing: str) -> tuple[str, ...]:
    """Return what such an entry finds now, without hidden files and the output of batch jobs."""
    directory, pattern = os.path.split(listing)
    with suppress(OSError):
        return tuple(sorted(one for one in fnmatch.filter(_LISTDIR(directory), pattern) if not _NO_DATA.fullmatch(one)))
    return ()


def open_files() -> Iterator[tuple[str, bool]]:
    """Yield the real path of each file that this process has open, and whether it may write to it."""
    for descriptor in _LISTDIR("/proc/self/fd"):
        with suppress(OSError):
            link = f"/proc/self/fd/{descriptor}"
            yield os.readlink(link), bool(os.lstat(link).st_mode & 0o200)


def mapped_files() -> dict[str, bool]:
    """Return the real path of each file that this process has mapped, and whether it has been loaded as code."""
    found: dict[str, bool] = {}
    with open("/proc/self/maps", errors="surrogateescape") as lines:
        for fields in (line.rstrip("\n").split(maxsplit=5) for line in lines):
            if (path := fields[-1]).startswith("/"):
                found[path] = found.get(path, False) or "x" in fields[1]
    return found
