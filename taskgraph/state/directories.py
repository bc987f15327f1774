"""Let an object save itself into a directory, as the checkpoint files of its library do.

The directory lies in memory, and exists only during the call. Its files are state like any other.
"""

from __future__ import annotations

import itertools
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from taskgraph.core.system.origin import own_work
from taskgraph.errors import UsageError
from taskgraph.state.kind import Kind

Files = Mapping[str, bytes]
"""The content of a directory, by relative names."""


class Ranks:
    """The ranks that call a collective adapter together. This class is for a process that is alone.

    Attributes
    ----------
    place
        A directory in memory that the ranks of this host share, and that ends with the job. None: there is none.
    is_first
        Whether this is the first rank of its host.
    """

    place: Path | None = None
    is_first = True

    def any(self, flag: bool) -> bool:
        """Wait for all ranks, and return whether one of them has a flag."""
        return flag

    def for_this_host(self, files: Files) -> Files:
        """Return the files that this rank has to write so that each host has those of all ranks, given its own."""
        return files


ranks = [Ranks()]
"""Its only item are those of this process."""

_numbers = itertools.count()


class InDirectory(Kind):
    """An object with `write` and `read`. Only the library knows whether two states are the same."""

    levels = 2
    has_hidden_state = is_given = True
    order = 3

    def __init__(self, write: Callable[[Any, Path], object], read: Callable[[Any, Path], object]) -> None:
        self._write, self._read = write, read

    def content(self, value: Any) -> Files:
        """Return the files that the object writes."""
        with _own_directory() as directory:
            self._write(value, directory)
            return _files_in(directory)

    def fill(self, value: Any, content: Files) -> None:
        """Let the object read these files."""
        with _own_directory() as directory:
            _put(content, directory)
            self._read(value, directory)

    def hidden(self, value: Any) -> None:
        """Return nothing."""


class InSharedDirectory(InDirectory):
    """The same, if all ranks write and read together. The first rank of each host saves what its host has written.

    Attributes
    ----------
    written
        What `write_together` has found, by the id of the object. Nothing else may call the library: a rank may ask for
        a content at any time.
    """

    def __init__(self, write: Callable[[Any, Path], object], read: Callable[[Any, Path], object]) -> None:
        super().__init__(write, read)
        self.written: dict[int, Files] = {}

    def write_together(self, value: Any) -> None:
        """Let the object write its files. All ranks call this."""
        with _shared_directory() as directory:
            _together(lambda: self._write(value, directory))
            self.written[id(value)] = _files_in(directory) if ranks[0].is_first else {}

    def content(self, value: Any) -> Files:
        """Return the files that the object has just written."""
        return self.written.get(id(value), {})

    def fill(self, value: Any, content: Files) -> None:
        """Let the object read the files of all ranks. All ranks call this."""
        files = ranks[0].for_this_host(content)
        with _shared_directory() as directory:
            _together(lambda: _put(files, directory))
            _together(lambda: self._read(value, directory))


def _together(call: Callable[[], object]) -> None:
    """Call a function, and wait until all ranks have. If it fails on one, it does on all."""
    try:
        call()
    except Exception:
        ranks[0].any(True)
        raise
    if ranks[0].any(False):
        raise UsageError("write= or read= of a collective adapter failed on another rank")


@contextmanager
def _own_directory() -> Iterator[Path]:
    with own_work():
        directory = Path(tempfile.mkdtemp(prefix="taskgraph-", dir=ranks[0].place or _memory()))
    try:
        with own_work():  # these files are neither inputs nor outputs
            yield directory
    finally:
        shutil.rmtree(directory, ignore_errors=True)


def _memory() -> str | None:
    return "/dev/shm" if os.access("/dev/shm", os.W_OK) else None


@contextmanager
def _shared_directory() -> Iterator[Path]:
    if (place := ranks[0].place) is None:
        with _own_directory() as directory:
            yield directory
        return
    directory = place / f"files-{next(_numbers)}"
    with own_work():
        directory.mkdir(exist_ok=True)
        try:
            yield directory
        finally:
            if ranks[0].is_first:
                shutil.rmtree(directory, ignore_errors=True)


def _files_in(directory: Path) -> Files:
    paths = sorted(path for path in directory.rglob("*") if path.is_file())
    return {str(path.relative_to(directory)): path.read_bytes() for path in paths}


def _put(files: Files, directory: Path) -> None:
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_bytes(content)
