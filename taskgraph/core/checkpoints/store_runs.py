"""The files by which processes that share only the store learn of a run: its heartbeat, and the notes of its rescue."""

from __future__ import annotations

import contextlib
import os
import re
import secrets
import time
from collections.abc import Callable, Mapping

from taskgraph.core.checkpoints.store_files import MOST_BYTES, StoreFiles
from taskgraph.core.protocol.single_run import Heartbeat
from taskgraph.errors import (
    UsageError,
)

_LIVE = re.compile(r"live\.([0-9a-f]{16})")
_MOST_HEARTBEAT = 4096
_READS = 5


class RunFiles:
    """The files of a job's runs that are alive, or have died without cleaning up."""

    def __init__(self, files: StoreFiles) -> None:
        self._files, self._path = files, files.path
        self._has_written = False

    def write_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Write or renew the heartbeat of a run: the file that shows that it is alive.

        The file is overwritten in place. Over NFS, other machines may see a replaced file late; on other filesystems
        there would be a moment without any file.

        Raises
        ------
        UsageError
            This is the first heartbeat, and the bucket does not exist.
        """
        with self._files.converted_errors("write"):
            path, content = f"{self._path}/live.{heartbeat.run}", heartbeat.encode() + b"\n"
            if not self._files.is_local:
                self._write_remote_heartbeat(path, content, is_first=not heartbeat.beat)
                return
            self._files.make(self._path)
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
            try:
                os.pwrite(descriptor, content, 0)
                self._files.owner = os.fstat(descriptor).st_uid
            finally:
                os.close(descriptor)

    def _write_remote_heartbeat(self, path: str, content: bytes, *, is_first: bool) -> None:
        if not self._has_written:
            self._files.make(self._path)
        try:
            with self._files.fs.open(path, "wb") as stream:
                stream.write(content)
        except FileNotFoundError as error:
            if self._files.has_objects and is_first:
                raise UsageError(
                    f"checkpoint={self._files.url!r} names the bucket {self._path.partition('/')[0]!r}, which does "
                    "not exist: correct the name, or create the bucket"
                ) from error
            raise
        if not self._has_written and not self._files.has_objects:  # a server has numbers of its own for users
            self._files.owner = self._files.fs.info(path).get("uid", self._files.owner)
        self._has_written = True

    def heartbeats(self, is_wanted: Callable[[str], bool] = lambda run: True) -> dict[str, Heartbeat]:
        """Return the heartbeats of all runs, or the wanted ones, that are alive or died without removing their file."""
        with self._files.converted_errors("list"):
            runs = [found[1] for entry in self._files.sizes(self._path) if (found := _LIVE.fullmatch(entry))]
            return {
                run: heartbeat for run in filter(is_wanted, runs) if (heartbeat := self._heartbeat(run)) is not None
            }

    def _heartbeat(self, run: str) -> Heartbeat | None:
        for _ in range(_READS):  # another process may be writing to it
            try:
                heartbeat = Heartbeat.decode(
                    self._files.read(f"{self._path}/live.{run}", _MOST_HEARTBEAT).partition(b"\n")[0]
                )
            except FileNotFoundError:
                return None
            if heartbeat is not None and heartbeat.run == run:
                return heartbeat
            time.sleep(0.01)
        return None

    def sees_heartbeat(self, run: str) -> bool:
        """Return True if the file that another rank of the run has written with `write_heartbeat` is visible here."""
        with self._files.converted_errors("list"):
            return f"live.{run}" in self._files.sizes(self._path)

    def remove_heartbeat(self, run: str) -> None:
        """Remove the heartbeat of a run, and then the notes of its rescue."""
        with self._files.converted_errors(f"remove live.{run}"), contextlib.suppress(FileNotFoundError):
            self._files.fs.rm_file(f"{self._path}/live.{run}")
        self._files.discard(f"{self._path}/ending.{run}")
        with contextlib.suppress(Exception):  # there are none, or a host that is still adding one removes them all
            if self._files.is_local or self.rescue_notes(run):
                self._files.remove_directory(f"{self._path}/rescue.{run}")

    def announce_end(self, run: str) -> None:
        """Tell the hosts of a run that Slurm is ending its batch job. The note goes with the heartbeat."""
        with self._files.converted_errors(f"write ending.{run}"):
            self._files.fs.pipe_file(f"{self._path}/ending.{run}", b"ending\n")
        if not self.sees_heartbeat(run):
            self._files.discard(f"{self._path}/ending.{run}")

    def is_end_announced(self, run: str) -> bool:
        """Return whether `announce_end` has been called."""
        return f"ending.{run}" in self._files.own_entries()

    def rescue_notes(self, run: str) -> Mapping[str, object]:
        """Return the names of the notes of a rescue, each with a description that changes whenever it is written."""
        with self._files.converted_errors(f"list rescue.{run}"):
            return self._files.entries(f"{self._path}/rescue.{run}")

    def rescue_note(self, run: str, note: str) -> bytes:
        """Return a note of a rescue; empty if there is none."""
        with self._files.converted_errors(f"read {note} of rescue.{run}"), contextlib.suppress(FileNotFoundError):
            self._files.refresh(f"rescue.{run}")
            return self._files.read(f"{self._path}/rescue.{run}/{note}", MOST_BYTES, checks_owner=True)
        return b""

    def put_rescue_note(self, run: str, note: str, content: bytes, *, replaces: bool = True) -> None:
        """Write a note of a rescue. It is not synced, since it is useless after a crash.

        Parameters
        ----------
        replaces
            If False, an existing note stays. Of several writers at the same moment exactly one wins in a directory,
            where ``link`` is atomic even over NFS, and on S3. In another kind of store the last one may.
        """
        directory = f"{self._path}/rescue.{run}"
        path, draft = f"{directory}/{note}", f"{directory}/{note}.{secrets.token_hex(4)}.part"
        with self._files.converted_errors(f"write {note} of rescue.{run}"):
            if not self._files.is_local:
                if replaces or not self.rescue_note(run, note):
                    self._files.make(directory)
                    (self._files.put_bytes if replaces else self._files.put_if_absent)(path, content)
                return
            # A missing directory means that the user has deleted the job, or that the rescue is over.
            with contextlib.suppress(FileNotFoundError):
                with contextlib.suppress(FileExistsError):
                    os.mkdir(directory, 0o700)
                with open(draft, "xb") as stream:
                    stream.write(content)
                with contextlib.suppress(FileExistsError):
                    (os.replace if replaces else os.link)(draft, path)
                self._files.discard(draft)
