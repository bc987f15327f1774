"""The private directory of one host of one run, with the files that its ranks and its keeper share.

It is in the user's directory, in shared memory if there is any. So it disappears at a reboot, and no access waits for a
disk. No other user can read it, because it contains the secrets of etcd.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from pathlib import Path

from taskgraph.core.system import user_directory
from taskgraph.core.system.files import write_process
from taskgraph.core.system.processes import Process
from taskgraph.data_classes import dataclass
from taskgraph.errors import UsageError

_ETCD_BYTES = 256 << 20  # etcd allocates its write-ahead log in steps of 64 MB, and may have two files of it


@dataclass(frozen=True, slots=True)
class HostDir:
    """The directory of a host, made by `create`, and the paths of the files in it."""

    path: Path

    @property
    def slots(self) -> Path:
        """The directory of the snapshots."""
        return self.path / "slots"

    @property
    def commits(self) -> Path:
        """The commit records: what each rank knows about commits."""
        return self.path / "commits"

    @property
    def rank_status(self) -> Path:
        """The status of the ranks (`RankStatusTable`)."""
        return self.path / "rank_status"

    @property
    def owner(self) -> Path:
        """The process that made the directory, and its machine. This shows later whether the directory is stale."""
        return self.path / "owner"

    @property
    def spec(self) -> Path:
        """The configuration of the keeper."""
        return self.path / "spec"

    @property
    def keeper(self) -> Path:
        """The process id of the keeper."""
        return self.path / "keeper"

    @property
    def warning(self) -> Path:
        """Exists if Slurm has warned of the end of the batch job, until the root has asked for a checkpoint."""
        return self.path / "warning"

    @property
    def sweeper(self) -> Path:
        """The process id of the sweeper, to which the keeper leaves the snapshots of an unfinished job."""
        return self.path / "sweeper"

    @property
    def keeper_ready(self) -> Path:
        """Exists once a keeper has loaded all its code."""
        return self.path / "keeper.ready"

    @property
    def keeper_lock(self) -> Path:
        """Locked as long as a keeper lives, so that there is only one."""
        return self.path / "keeper.lock"

    @property
    def start_lock(self) -> Path:
        """Locked while a rank starts a keeper, so that only one rank does."""
        return self.path / "start.lock"

    @property
    def etcd_access(self) -> Path:
        """How to connect to etcd, secrets included."""
        return self.path / "etcd"

    @property
    def problem(self) -> Path:
        """Why the keeper could not start: one message for the user."""
        return self.path / "problem"

    @property
    def over(self) -> Path:
        """Exists once a rank has left a job that will be neither launched again nor rescued."""
        return self.path / "over"

    @property
    def bell(self) -> Path:
        """A named pipe. A byte written to it makes the keeper check the ranks."""
        return self.path / "bell"

    @property
    def ranks(self) -> Path:
        """A directory with one file for each rank."""
        return self.path / "ranks"

    @property
    def log(self) -> Path:
        """The log of the keeper, with everything that it prints."""
        return self.path / "keeper.log"

    def status_of(self, index: int | str) -> Path:
        """Return the file in which a rank tells what it does (`taskgraph.core.engine.host.statuses`)."""
        return self.path / f"status-{index}"

    @property
    def base(self) -> Path:
        """The directory that contains the directories of all users."""
        return self.path.parent.parent

    @property
    def run_prefix(self) -> str:
        """The prefix of the directory names of all hosts of this run."""
        return self.path.name.rpartition("-")[0] + "-"

    @classmethod
    def create(cls, job: str, attempt_id: str, index: int, *, base: Path | None = None) -> HostDir:
        """Make the directory of host number `index` of this run.

        One rank of the host does this; the others call `open`.

        Parameters
        ----------
        job, attempt_id
            The name of the job, and the id of its attempt. The directory name contains 8 characters of the latter.
        index
            The number of the host in the job.
        base
            The directory that contains the user's directory. None: shared memory, or the directory for temporary files.

        Raises
        ------
        UsageError
            The directory cannot be made, or it exists already.
        """

        def make(user: Path) -> Path:
            path = user / f"{job}-{attempt_id[:8]}-{index}"
            try:
                path.mkdir(mode=0o700)
            except FileExistsError:
                raise UsageError(f"{path} already exists: if the run that created it has ended, remove it") from None
            return path

        directory = cls(user_directory.make_in_user_directory(make, base))
        write_process(directory.owner, Process.current(), machine())
        directory.ranks.mkdir(mode=0o700)
        os.mkfifo(directory.bell, 0o600)
        return directory

    @classmethod
    def open(cls, path: str | os.PathLike[str]) -> HostDir:
        """Open a directory that another process of this host made.

        Raises
        ------
        UsageError
            It does not exist, is a link, belongs to another user, or is accessible to others.
        """
        user_directory.check_private(Path(path))
        return cls(Path(path))

    def exists(self) -> bool:
        """Return True if the directory has not been removed."""
        return self.path.is_dir()

    def etcd_data(self) -> Path:
        """Return the directory for the data of this run's etcd.

        It is beside this directory, because it may outlive this host. It is in shared memory only if there is enough
        space: a container may have only 64 MB of it.
        """
        data = self.path.with_name(f"{self.run_prefix}etcd")
        if self.base == user_directory.SHARED_MEMORY and not data.exists():
            space = os.statvfs(self.base)
            if space.f_bavail * space.f_frsize < _ETCD_BYTES:
                return user_directory.make_in_user_directory(lambda user: user / data.name, Path(tempfile.gettempdir()))
        return data

    def mark_over(self) -> None:
        """Mark the job as over for good: no later attempt needs the files of this directory."""
        with contextlib.suppress(OSError):
            os.close(os.open(self.over, os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600))

    def ring(self) -> None:
        """Make the keeper check the ranks now. Do nothing if there is no keeper."""
        with contextlib.suppress(OSError):
            descriptor = os.open(self.bell, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
            try:
                os.write(descriptor, b"\0")
            finally:
                os.close(descriptor)

    def remove(self) -> None:
        """Remove the directory and its contents. Links are removed, never followed. Idempotent."""
        remove_private(self.path)


def remove_private(path: Path) -> None:
    """Remove a directory and its contents, if it is private (see `check_private`). Idempotent."""
    for _ in range(3):  # another process may still be adding files
        if user_directory.is_private(path):
            shutil.rmtree(path, ignore_errors=True)
    user_directory.remove_if_empty(path.parent)


def machine() -> str:
    """Return the identity of this boot and this pid namespace: a pid has a meaning only within them."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
        return f"{boot} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return "unknown"
