"""Record which files the program has read, listed and written, during the current job and before it.

A stored job is valid only while its files are unchanged. `FILE_USE` is the process's only record of these files, for
every kind of program. It divides the run into *stretches*, which alternate between the driver and its jobs.

`taskgraph.state.outputs.file_events` reports the accesses, from any thread. Each of them adds or replaces single
entries of dictionaries, so a reader needs no lock, but has to iterate over a copy.
"""

from __future__ import annotations

import fnmatch
import os
import re
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from types import CodeType

from taskgraph.core.system.file_clock import wait_until_distinct
from taskgraph.core.system.fingerprints import Stamp, digest_of_file, stamp_of
from taskgraph.core.system.invocation import is_interactive
from taskgraph.core.system.memory_maps import memory_maps
from taskgraph.core.system.origin import has_own_files, is_of_installed_library, own_work, source_files
from taskgraph.core.tasks.syntax import remember
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError

MOST_FILES = 20_000
"""How many files of each kind a process remembers of one stretch."""
_MOST_STORED = 1000
"""The limit on the lists of files that become part of each snapshot."""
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
        The files that it has tried to read before writing to them, each with its stamp at that time (None: missing).
    listed
        Directories, each joined with the pattern of the names that were asked for.
    written
        The files that it has changed, each with whether it has discarded the old content.
    updated
        The files in `written` that it has changed in place, and not by appending.
    writable
        The files that it has opened for both reading and writing, with their stamps. `np.memmap` does that by default,
        so such a file is an input until `settle` finds that its stamp has changed.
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
        self.writable: dict[str, Stamp] = {}

    def settle(self) -> None:
        """Count the `writable` files that have changed by now as written."""
        for path, stamp in self.writable.copy().items():
            if stamp_of(path) != stamp:
                self.written.setdefault(path, False)
                self.updated.add(path)
                self.writable.pop(path, None)

    def inputs(self, among: Iterable[str] | None = None) -> dict[str, tuple[Stamp | None, Caller]]:
        """Return the files that were only read. Libraries' own files are left out now that their adapters are known."""
        self.settle()
        read = self.read.copy() if among is None else {path: self.read[path] for path in among if path in self.read}
        return {
            path: (stamp, caller)
            for path, (stamp, caller) in read.items()
            if not (path in self.written or any(map(has_own_files, caller.modules)) or is_of_installed_library(path))
        }

    def add(self, later: Accesses, *, with_reads: bool = True) -> None:
        """Extend the stretch by another one."""
        self.read |= {path: one for path, one in later.read.copy().items() if with_reads and path not in self.read}
        self.writable |= later.writable
        self.is_full |= later.is_full
        self.listed |= later.listed
        self.written |= later.written
        self.updated |= later.updated


class FileUse:
    """The accesses of this process. Its run alternates between stretches of the driver and of jobs.

    Attributes
    ----------
    current, earlier
        The current stretch, and all those before it together.
    of_driver
        The earlier stretches of the driver alone.
    by_function, by_real_path
        Indexes of `earlier`, so that a job need not search the files of all jobs before it: the files that each of the
        program's functions has read, and the paths under which each real path was opened.
    forgone
        Outputs without which a job has returned, because its earlier run did not need them. Each has the job's name,
        and the stamp of whatever lies in its place.
    lost
        The outputs that were lost between two runs, and without which their jobs have gone on.
    moves
        For each text with a time stamp that now names a link, the text that names the folder behind it.
    log
        The file into which this process has merged the log of the current job.
    rolled_back
        Returns those of some paths that the restore of an unfinished job will bring back, or else refuse.
    copies
        Returns for some paths the copies that were made before the setup code emptied them, and that a job puts back.
    """

    def __init__(self) -> None:
        self.rolled_back: Callable[[Iterable[str]], set[str]] = lambda paths: set()
        self.copies: Callable[[Iterable[str]], dict[str, list[str]]] = lambda paths: {}
        self.clear()

    def clear(self) -> None:
        """Begin anew, as if this were another program."""
        self.current, self.earlier, self.of_driver = Accesses(), Accesses(), Accesses()
        self.by_function: dict[CodeType, list[str]] = {}
        self.by_real_path: dict[str, set[str]] = {}
        self.forgone: dict[str, tuple[str, Stamp | None]] = {}
        self.lost: set[str] = set()
        self.moves: dict[str, str] = {}
        self.log = ""
        self._overwritten: dict[str, None] = {}
        self._sources: dict[str, str] = {}

    def turn(self, *, ends_job: bool = False) -> Accesses:
        """Begin the next stretch. Return the one that ends."""
        ended, self.current = self.current, Accesses()
        ended.settle()
        for path in {*ended.read.copy(), *(() if ends_job else ended.written.copy())}:
            self.by_real_path.setdefault(os.path.realpath(path), set()).add(path)
        for path, (_, caller) in ended.read.copy().items():
            if path not in self.earlier.read:
                for function in caller.functions:
                    self.by_function.setdefault(function, []).append(path)
        self.earlier.add(ended)
        if not ends_job:
            self.of_driver.add(ended)
        return ended

    def behind_links(self, text: str) -> str:
        """Return a path or another text as it was in the run that has made the folders of `moves`."""
        for new, old in self.moves.items():
            text = text.replace(os.path.normpath(new).lstrip("./"), os.path.normpath(old).lstrip("./"))
        return text

    def inputs(self) -> list[str]:
        """Return the existing files that the driver or the current job has read, and not written."""
        found = self.of_driver.inputs() | self.current.inputs()
        return [path for path, (stamp, _) in found.items() if stamp and path not in self.current.written]

    def overwritten(self) -> list[str]:
        """Return the first files that the program has changed or removed, and that existed at that time."""
        self.current.settle()
        return [
            path for path in list(self._overwritten) if path in self.current.written or path in self.earlier.written
        ]

    def sources(self) -> dict[str, tuple[str, str]]:
        """Return the path and the digest of each module of the program, by name.

        The first digest of a file stands, since a later edit does not change the code that this process runs. Only an
        interactive session may have executed the file again.
        """
        with own_work():
            paths = dict(source_files(list(sys.modules)))
            for path in paths.values() if is_interactive() else paths.values() - self._sources.keys():
                self._sources[path] = digest_of_file(path)
                remember(path)
        return {name: (path, self._sources[path]) for name, path in paths.items() if self._sources[path]}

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
        stamp = None if path in written and path in self._overwritten else stamp_of(path)
        if stamp and len(self._overwritten) < _MOST_STORED:
            self._overwritten[path] = None
        if stamp and is_for_update(flags) and path not in written:
            if path not in self.current.writable:
                wait_until_distinct([stamp.modified])  # only the stamp will show whether the file is changed
                self.current.writable[path] = stamp
        elif len(written) < MOST_FILES:
            written[path] = replaces or written.get(path, False)
            if not flags & (os.O_TRUNC | os.O_APPEND):
                self.current.updated.add(path)
        if replaces:
            self.forgone.pop(path, None)
            self.lost.discard(path)

    def _refuse_forgone(self, path: str) -> None:
        job, stamp = self.forgone.get(path, ("", None))
        if job and stamp_of(path) == stamp:
            raise UsageError(
                f"the program needs {path}, but job {job!r} has returned its stored results without that file, which "
                "its earlier run had not used. Run the same command again: it will then compute that job"
            )


FILE_USE = FileUse()


def is_for_update(flags: int) -> bool:
    """Return whether the flags of `os.open` are those of the mode ``"r+"``, which may or may not change the file."""
    return flags & (os.O_ACCMODE | os.O_TRUNC | os.O_APPEND) == os.O_RDWR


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


def mapped_files() -> dict[str, str]:
    """Return the real path of each mapped file, with the permissions of all its mappings, such as ``r--pr-xp``."""
    found: dict[str, str] = {}
    for one in memory_maps("/"):
        if one.file.startswith("/"):
            found[one.file] = found.get(one.file, "") + one.access
    return found
