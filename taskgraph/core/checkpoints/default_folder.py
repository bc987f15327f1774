"""The folder in which a script without ``checkpoint=`` saves its jobs.

::

    .taskgraph-checkpoints/.gitignore
    .taskgraph-checkpoints/<script>-<launch>/       an *entry*: the place of one run's checkpoints
        .command.<digest>                           which command may continue them
        .owner.<number>                             a link whose text names the launch that has taken the entry last
        .running.<attempt>/<process>                a process that has not ended with success

A short script must leave no trace. So an entry is *closed* at first: it does not exist, and the small files that go
with checkpoints are held back in memory. The root opens it for the first checkpoint, or once the script has run for
`SHORT_SCRIPT_S`. The other ranks follow when they see it. `taskgraph.core.stored.default_entry` chooses it.

Sweepers use this module too, so it does not import NumPy.
"""

from __future__ import annotations

import logging
import os
import secrets
import shutil
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path

from taskgraph.config import Config
from taskgraph.core.checkpoints.store_errors import converted_errors
from taskgraph.core.system import invocation
from taskgraph.core.system.quota import quota_left
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import CheckpointError

log = logging.getLogger(__name__)

FOLDER = ".taskgraph-checkpoints"
COMMAND, OWNER = ".command.", ".owner."
SHORT_SCRIPT_S = 60.0
"""A script saves nothing before it has run for this long, unless it is stopped."""
_SKEW_S = 1.0
"""By how much the ranks may disagree on whether the script is short, at the end of a job."""
_PATIENCE_S = 10.0
"""How long a rank that has to write a checkpoint waits for the root to open the entry."""
_REMEDY = "Pass checkpoint= or set TASKGRAPH_CHECKPOINT to a place that all hosts can write to, or 'off' to do without"


class FolderEntry(NamedTuple):
    """An entry, what identifies this process's command, launch and attempt in it, and whether it is to be created."""

    path: Path
    command: str
    owner: str
    attempt: str
    is_new: bool = True

    @property
    def running(self) -> Path:
        """The directory with a file for each process that uses the entry."""
        return self.path / f".running.{self.attempt}"


def folder() -> Path:
    """Return the folder of this process's command. It may not exist."""
    return Path(invocation.command_directory(), FOLDER)


def entries(pattern: str) -> list[Path]:
    """Return the entries whose names match a glob pattern."""
    with _own_work(), suppress(OSError):
        return list(folder().glob(pattern))
    return []


class DefaultFolder:
    """How this process uses the folder. Any thread may call the methods.

    Attributes
    ----------
    entry
        None until a job without ``checkpoint=`` has been configured.
    began
        When the script started, by `time.monotonic`. The ranks take the root's word for it.
    is_root
        Whether this process is the root of the running job.
    drops_job
        Whether the running job has finished while the script was short, so that nothing of it will be saved.
    finished
        The names of the jobs that this run has finished.
    has_lost_ranks
        Whether a rank has died, and so will never remove its file from `FolderEntry.running`.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forget the entry. A forked process that starts jobs is a run of its own."""
        self.entry: FolderEntry | None = None
        self.began = time.monotonic()
        self.is_root = self.has_lost_ranks = self.drops_job = False
        self.finished: set[str] = set()
        self._is_open = self._is_unseen = self._has_warned = False
        self._held: dict[str, Callable[[], object]] = {}
        self._lock, self._name = threading.RLock(), secrets.token_hex(8)

    @property
    def wait_s(self) -> float:
        """For how long the script will still count as short."""
        return 0.0 if self._is_open else max(self.began + SHORT_SCRIPT_S - time.monotonic(), 0.0)

    def note_stop(self) -> None:
        """Note that the script is asked to stop. A job that finishes first is then saved too."""
        self.began = min(self.began, time.monotonic() - SHORT_SCRIPT_S)

    def has(self, path: str) -> bool:
        """Return whether a path lies in the entry."""
        return self.entry is not None and f"{path}/".startswith(f"{self.entry.path}/")

    def is_missing(self, path: str) -> bool:
        """Return whether a path lies in a new entry that does not exist yet. The folder may be another user's."""
        return self.entry is not None and self.entry.is_new and self.has(path) and not self.open_if_due()

    def hold(self, path: str, write: Callable[[], object]) -> bool:
        """Postpone a write while `path` is in a closed entry, in place of earlier ones. Return False if it is not."""
        if not self.has(path):
            return False
        with self._lock:
            if not self.open_if_due():
                self._held[path] = write
            return not self._is_open

    def end_job(self, path: str, but: str) -> None:
        """Drop the postponed writes to the directory of a job that has ended, except those to one file."""
        with self._lock:
            self.is_root = self.drops_job = False
            self._held = {
                one: write for one, write in self._held.items() if one.endswith(but) or not one.startswith(f"{path}/")
            }

    def open_if_due(self) -> bool:
        """Open the entry if it exists, or if it is time for the root to create it. Return whether it is open."""
        if self.entry and not self._is_open and ((self.is_root and not self.wait_s) or os.path.isdir(self.entry.path)):
            with suppress(CheckpointError):  # the next checkpoint fails too, and says why
                self.open()
        return self._is_open

    def keeps_final_state(self, config: Config) -> bool:
        """Return whether a job that has just finished is to be saved. The root decides that."""
        if not config.has_default_checkpoint:
            return True
        if not self.is_root and self.wait_s <= _SKEW_S:
            self._await_entry(3 * _SKEW_S)
        self.drops_job = not self.open_if_due()
        return not self.drops_job

    def open(self) -> None:
        """Open the entry, and make the postponed writes. Raises CheckpointError."""
        assert self.entry is not None
        entry = self.entry
        if not (self._is_open or self.is_root or self._await_entry(_PATIENCE_S)):
            raise CheckpointError(f"{entry.path}: this host does not share that directory with the others")
        with self._lock, _own_work(), converted_errors(str(entry.path), "write"):
            if self._is_open:
                return
            if not os.path.isdir(entry.path):
                _create(entry)
            (entry.path / f"{COMMAND}{entry.command}").touch()
            entry.running.mkdir(exist_ok=True)
            (entry.running / self._name).touch()
            held, self._held, self._is_open = self._held, {}, True
            for write in held.values():
                write()

    def _await_entry(self, limit_s: float) -> bool:
        """Return whether the entry exists, or appears soon. Only the first call waits in vain."""
        assert self.entry is not None
        path, until = self.entry.path, time.monotonic() + (0 if self._is_unseen else limit_s)
        while not os.path.isdir(path) and time.monotonic() < until:
            time.sleep(0.05)
            for parent in path.parent.parent, path.parent:  # NFS remembers an absence until the parent is opened
                with _own_work(), suppress(OSError):
                    os.close(os.open(parent, os.O_RDONLY | os.O_DIRECTORY))
        self._is_unseen = not os.path.isdir(path) and not self.wait_s
        return os.path.isdir(path)

    def require_room(self, nbytes: int = 0) -> None:
        """Raise `CheckpointError` if a new file, or else the whole folder, takes over half of the free space."""
        assert self.entry is not None
        home = self.entry.path.parent
        with _own_work(), converted_errors(str(home), "measure its size"):
            used = 0 if nbytes else _size_of(home)
            free = shutil.disk_usage(home).free
            room = ((free if nbytes else min(free, quota_left(home))) + used) // 2  # only the root asks the server
        if max(nbytes, used) > room:
            raise CheckpointError(
                f"the checkpoints need more than half of the free space or quota at {home}, which is {room >> 20} MiB"
            )

    def failed(self, why: object) -> str:
        """Act on a checkpoint that could not be written. Return why the job has to end, or else an empty string."""
        if invocation.batch_job_ids(os.environ):
            return f"this batch job would lose its work at its time limit, since it cannot be saved: {why}. {_REMEDY}"
        if not self._has_warned:
            self._has_warned = True
            log.warning("NO CHECKPOINTS for now: %s. The job continues. %s", why, _REMEDY)
        return ""

    def end_program(self, *, is_main: bool) -> None:
        """Note that this process ends with success. The last one removes the finished jobs, and what is then empty."""
        if self.entry is None or not self._is_open:
            return
        entry = self.entry
        with _own_work(), suppress(OSError):
            (entry.running / self._name).unlink()
            (shutil.rmtree if is_main and self.has_lost_ranks else os.rmdir)(entry.running)
            jobs = [one for one in entry.path.iterdir() if not one.name.startswith(".")]
            done = [job for job in jobs if job.name in self.finished or not any(job.glob("*/manifest"))]
            for directory in done if len(done) < len(jobs) else [entry.path]:
                shutil.rmtree(directory)
            _remove_if_empty(entry.path.parent)


def _own_work() -> AbstractContextManager[None]:
    from taskgraph.core.system.origin import own_work  # imports NumPy

    return own_work()


def _create(entry: FolderEntry) -> None:
    """Create an entry. It appears with its owner, so that no other run takes it."""
    home, draft = entry.path.parent, entry.path.with_name(f".{secrets.token_hex(8)}")
    while not os.path.isdir(draft):
        home.mkdir(0o700, exist_ok=True)
        with suppress(FileNotFoundError):  # another run has just removed the empty folder
            draft.mkdir(0o700)
    try:
        _ignore(home)
        (draft / f"{OWNER}1").symlink_to(entry.owner)
        draft.rename(entry.path)
    except OSError:
        shutil.rmtree(draft, ignore_errors=True)
        _remove_if_empty(home)
        raise


def _ignore(home: Path) -> None:
    (home / ".gitignore").write_text("*\n")


def _remove_if_empty(home: Path) -> None:
    if set(os.listdir(home)) <= {".gitignore"}:
        (home / ".gitignore").unlink(missing_ok=True)
        try:
            home.rmdir()
        except OSError:  # another run has just added its entry
            _ignore(home)


def _size_of(home: Path) -> int:
    total = 0
    for parent, _, names in os.walk(home):
        for name in names:
            with suppress(FileNotFoundError):
                total += os.lstat(os.path.join(parent, name)).st_size
    return total


def saves_work(config: Config) -> bool:
    """Return whether a job that fails now leaves a checkpoint."""
    return config.checkpoint is not None and (not config.has_default_checkpoint or not DEFAULT_FOLDER.wait_s)


DEFAULT_FOLDER = DefaultFolder()
