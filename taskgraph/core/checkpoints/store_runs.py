"""The files by which processes that share only the store learn of a run: its heartbeat, and the notes of its rescue."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import secrets
import shutil
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from pathlib import Path

from taskgraph.core.checkpoints.default_folder import DEFAULT_FOLDER
from taskgraph.core.checkpoints.store_errors import lacks_bucket
from taskgraph.core.checkpoints.store_files import MOST_BYTES, StoreFiles
from taskgraph.core.protocol.single_run import Heartbeat
from taskgraph.errors import (
    UsageError,
)

_LIVE = re.compile(r"live\.([0-9a-f]{16})")
_MOST_HEARTBEAT = 4096
_READS = 5
_PULSE, _PROPOSAL = "pulse", "proposal"


class RunFiles:
    """The files of a job's runs that are alive, or have died without cleaning up."""

    def __init__(self, files: StoreFiles) -> None:
        self._files, self._path = files, files.path
        self._has_written = False
        self._own_notes: defaultdict[str, set[str]] = defaultdict(set)

    def write_heartbeat(self, heartbeat: Heartbeat) -> None:
        """Write or renew the heartbeat of a run: the file that shows that it is alive.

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
            if not DEFAULT_FOLDER.hold(path, lambda: self.write_heartbeat(heartbeat)):
                self._files.make(self._path)
                self._files.overwrite(path, content)

    def _write_remote_heartbeat(self, path: str, content: bytes, *, is_first: bool) -> None:
        if not self._has_written:
            self._files.make(self._path)
        try:
            self._files.overwrite(path, content)
        except Exception as error:
            if self._files.has_objects and is_first and lacks_bucket(error):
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
            runs = [found[1] for entry in self._files.names(self._path) if (found := _LIVE.fullmatch(entry))]
        return {run: heartbeat for run in filter(is_wanted, runs) if (heartbeat := self.heartbeat(run)) is not None}

    def heartbeat(self, run: str) -> Heartbeat | None:
        """Return the heartbeat of one run, if it has one."""
        for _ in range(_READS):  # another process may be writing to it
            with self._files.converted_errors(f"read live.{run}"):
                try:
                    content = self._files.read(f"{self._path}/live.{run}", _MOST_HEARTBEAT)
                except FileNotFoundError:
                    return None
            heartbeat = Heartbeat.decode(content.partition(b"\n")[0])
            if heartbeat is not None and heartbeat.run == run:
                return heartbeat
            time.sleep(0.01)
        return None

    def sees_heartbeat(self, run: str) -> bool:
        """Return True if the file that another rank of the run has written with `write_heartbeat` is visible here."""
        with self._files.converted_errors("list"):
            return self._files.has(f"live.{run}")

    def remove_heartbeat(self, run: str) -> None:
        """Remove the heartbeat of a run, and then the notes of its rescue.

        Each host of a rescue calls this when it sees that the heartbeat is gone, since it may have added a note after
        the others were removed. In a directory, only the caller that removes the heartbeat lists the notes of all.
        The others remove their own, and whoever comes last removes the directory.
        """
        if DEFAULT_FOLDER.hold(f"{self._path}/live.{run}", lambda: None):
            return
        notes, is_first = f"{self._path}/rescue.{run}", False
        with self._files.converted_errors(f"remove live.{run}"), contextlib.suppress(FileNotFoundError):
            self._files.fs.rm_file(f"{self._path}/live.{run}")
            is_first = True
        self._files.discard(f"{self._path}/ending.{run}")
        own = self._own_notes.pop(run, ())
        with contextlib.suppress(Exception):  # there are none, or another host is still adding one
            if not self._files.is_local:
                if self.rescue_notes(run):
                    self._files.remove_directory(notes)
            elif is_first:
                shutil.rmtree(notes, ignore_errors=True)
            else:
                for note in sorted(own, reverse=True):  # a proposal comes before its directory
                    with contextlib.suppress(OSError):
                        (os.rmdir if os.path.isdir(note) else os.unlink)(note)
                os.rmdir(notes)

    def announce_end(self, run: str) -> None:
        """Tell the hosts of a run that Slurm is ending its batch job. The note goes with the heartbeat."""
        with self._files.converted_errors(f"write ending.{run}"):
            self._files.fs.pipe_file(f"{self._path}/ending.{run}", b"ending\n")
        if not self.sees_heartbeat(run):
            self._files.discard(f"{self._path}/ending.{run}")

    def is_end_announced(self, run: str) -> bool:
        """Return whether `announce_end` has been called."""
        with self._files.converted_errors("list"):
            return self._files.has(f"ending.{run}")

    # ---- the rescue ----

    def show_rescue(self, run: str, pulse: bytes, *, is_first: bool = False) -> None:
        """Change the pulse of a rescue, which always has the same length. Many hosts may write the first at once."""
        with self._writing_note(run, _PULSE) as path:
            (self._files.put_if_absent if is_first and self._files.has_objects else self._files.overwrite)(path, pulse)

    def rescue_pulse(self, run: str) -> bytes:
        """Return a value that changes as long as a rescue goes on; empty if none has begun, or it has ended."""
        return self.rescue_note(run, _PULSE)

    def rescue_notes(self, run: str) -> list[str]:
        """Return the names of the notes of a rescue."""
        with self._files.converted_errors(f"list rescue.{run}"):
            return [name for name in self._files.names(f"{self._path}/rescue.{run}") if not name.endswith(".part")]

    def rescue_note(self, run: str, note: str) -> bytes:
        """Return a note of a rescue; empty if there is none."""
        path = f"rescue.{run}/{note}"
        with self._files.converted_errors(f"read {note} of rescue.{run}"):
            for is_again in (False, True):
                with contextlib.suppress(FileNotFoundError):
                    if is_again:
                        self._files.refresh(f"rescue.{run}")
                    return self._files.read(f"{self._path}/{path}", MOST_BYTES, checks_owner=True)
        return b""

    def put_rescue_note(self, run: str, note: str, content: bytes) -> None:
        """Write a note of a rescue. It is not synced, since it is useless after a crash."""
        with self._writing_note(run, note) as path:
            if self._files.is_local:
                (draft := Path(f"{path}.{secrets.token_hex(4)}.part")).write_bytes(content)
                draft.replace(path)
            else:
                self._files.put_bytes(path, content)

    def decision(self, run: str, subject: str) -> bytes:
        """Return the first proposal on a subject; empty if there is none yet."""
        return self.rescue_note(run, f"{subject}/{_PROPOSAL}" if self._files.is_local else subject)

    def propose(self, run: str, subject: str, content: bytes) -> None:
        """Make `content` the `decision` on a subject, unless there is one.

        Of several hosts at the same moment, exactly one wins on S3 and in a directory. In another kind of store the
        last one may. In a directory, the proposal is a subdirectory, since a rename cannot replace one that holds a
        file. That needs neither locks nor hard links, which parallel file systems may lack.
        """
        with self._writing_note(run, subject) as path:
            if not self._files.is_local:
                self._files.put_if_absent(path, content)
                return
            (draft := Path(f"{path}.{secrets.token_hex(4)}.part")).mkdir(0o700)
            self._own_notes[run] |= {str(draft), f"{draft}/{_PROPOSAL}", f"{path}/{_PROPOSAL}"}
            (draft / _PROPOSAL).write_bytes(content)
            try:
                draft.rename(path)
            except OSError as error:
                if error.errno not in (errno.EEXIST, errno.ENOTEMPTY):
                    raise

    @contextlib.contextmanager
    def _writing_note(self, run: str, note: str) -> Iterator[str]:
        """Yield the path of a note. If its directory vanishes, the job was deleted, or the rescue is over."""
        directory = f"{self._path}/rescue.{run}"
        with self._files.converted_errors(f"write {note} of rescue.{run}"), contextlib.suppress(FileNotFoundError):
            if self._files.is_local:
                with contextlib.suppress(FileExistsError, FileNotFoundError):
                    os.mkdir(directory, 0o700)
            else:
                self._files.make(directory)
            self._own_notes[run].add(path := f"{directory}/{note}")
            yield path
