"""A directory with the record of a job, through which its user also gives it commands. Any filesystem will do.

::

    record.json          replaced as a whole
    request.<run>.<id>   written by a command, and removed by the run that it is for
    answer.<id>          written by the job, and removed by the command

Where files have owners, these can be read only by theirs, and those of other users are ignored.
"""

from __future__ import annotations

import os
import posixpath
import secrets
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path, PurePosixPath
from typing import Any

from taskgraph.core.checkpoints.place import locate
from taskgraph.core.system.files import open_private
from taskgraph.core.system.origin import own_changes
from taskgraph.errors import CheckpointError, TaskgraphError

RECORD = "record.json"
_MOST_BYTES = 256 << 20


class RecordPlace:
    """Reads and writes such a directory. Its methods raise only `CheckpointError`, and may take long.

    Parameters
    ----------
    path, fs
        The directory, and its filesystem. None: that of this machine.
    shown
        The directory for messages.
    file
        The name of the record.
    """

    def __init__(self, path: str | Path, fs: Any = None, shown: str = "", file: str = RECORD) -> None:
        self.path, self._fs, self.shown, self.file = str(path), fs, shown or str(path), file
        self._owner = os.geteuid()

    @classmethod
    def at(cls, url: str, job: str) -> RecordPlace:
        """Return the place of a job's record, given a file that ends with ``.json``, or a directory for several jobs.

        Raises
        ------
        UsageError, CheckpointError
            As `locate` does.
        """
        if not url.lower().endswith(".json"):
            return cls.of_job(url, job)
        place = locate(url, os.environ)
        directory, _, file = place.path.rpartition("/")
        return cls(directory or "/", None if place.is_local else place.fs, posixpath.dirname(place.shown) or ".", file)

    @classmethod
    def of_job(cls, url: str, job: str) -> RecordPlace:
        """Return the directory of a job within a place of checkpoints or of records. Raises like `at`."""
        place = locate(url, os.environ)
        return cls(f"{place.path}/{job}", None if place.is_local else place.fs, posixpath.join(place.shown, job))

    def __str__(self) -> str:
        return posixpath.join(self.shown, self.file).removeprefix("./")

    def is_same(self, other: RecordPlace) -> bool:
        """Return True if two places have the same record."""
        own, others = ((posixpath.normpath(one.path), one.file, type(one._fs)) for one in (self, other))
        return own == others

    def make(self) -> None:
        """Make the directory."""
        with self._errors("make"):
            if self._fs is None:
                os.makedirs(self.path, 0o700, exist_ok=True)
            elif not getattr(self._fs, "split_path", None):  # in a store of objects it would create the bucket
                self._fs.makedirs(self.path, exist_ok=True)

    def read(self, file: str | None = None, *, of_anyone: bool = False) -> bytes | None:
        """Return the content of the record, or of another file. None: it does not exist, or is another user's."""
        path = f"{self.path}/{file or self.file}"
        with self._errors(f"read {file or self.file} in"), suppress(FileNotFoundError, NotADirectoryError):
            if self._fs is not None:
                self._fs.invalidate_cache(path)
                return bytes(self._fs.cat_file(path))
            with suppress(PermissionError), open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as stream:
                about = os.fstat(stream.fileno())
                if stat.S_ISREG(about.st_mode) and (of_anyone or about.st_uid == self._owner):
                    return stream.read(_MOST_BYTES)
        return None

    def write(self, content: bytes, file: str | None = None) -> None:
        """Replace the record, or another file."""
        path = f"{self.path}/{file or self.file}"
        with self._errors(f"write {file or self.file} in"):
            if self._fs is not None:
                self._fs.pipe_file(path, content)
                return
            draft = f"{self.path}/.{secrets.token_hex(8)}.part"
            try:
                with open(draft, "xb", opener=open_private) as stream:
                    self._owner = os.fstat(stream.fileno()).st_uid  # a server may have another number for this user
                    stream.write(content)
                os.replace(draft, path)
            except OSError:
                Path(draft).unlink(missing_ok=True)
                raise

    def remove(self, file: str | None = None) -> None:
        """Remove the record, or another file, if it exists."""
        with self._errors(f"remove {file or self.file} in"), suppress(FileNotFoundError):
            (os.unlink if self._fs is None else self._fs.rm_file)(f"{self.path}/{file or self.file}")

    def names(self) -> list[str]:
        """Return the names of all that is in the directory."""
        with self._errors("list"), suppress(FileNotFoundError, NotADirectoryError):
            if self._fs is None:
                return os.listdir(self.path)
            self._fs.invalidate_cache(self.path)
            return [PurePosixPath(str(one)).name for one in self._fs.ls(self.path, detail=False)]
        return []

    def ask(self, run: str, request: bytes) -> str:
        """Leave a request for a run, and return its id. One that is left behind does not reach the next run."""
        number = f"{run}.{secrets.token_hex(8)}"
        self.write(request, f"request.{number}")
        return number

    def withdraw(self, number: str) -> None:
        """Remove a request and its answer."""
        self.remove(f"request.{number}")
        self.remove(f"answer.{number}")

    def take_requests(self, run: str) -> Iterator[tuple[str, bytes]]:
        """Yield the id and the content of each request for a run, and remove it."""
        for name in self.names():
            if name.startswith(f"request.{run}.") and (content := self.read(name)):
                self.remove(name)
                yield name.removeprefix("request."), content

    def answer(self, number: str, content: bytes) -> None:
        """Answer a request."""
        self.write(content, f"answer.{number}")

    def answer_to(self, number: str) -> bytes | None:
        """Return the answer to a request, or None if there is none yet."""
        return self.read(f"answer.{number}") or None

    @contextmanager
    def _errors(self, doing: str) -> Iterator[None]:
        try:
            with own_changes():
                yield
        except TaskgraphError:
            raise
        except Exception as error:  # each filesystem has errors of its own
            raise CheckpointError(f"cannot {doing} {self.shown}: {type(error).__name__}: {error}") from error
