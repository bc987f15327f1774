"""Keep the files that setup code empties, replaces or removes, in case a job is about to continue them.

Whether it is, and which files its tasks have written, is known only later. So while any job has a ledger in the
directory, each such file is copied to ``.taskgraph-outputs/emptied/``. A restore puts it back if it is
needed, and `tidy` drops the rest.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import stat
import sys
from contextlib import suppress
from functools import cache
from pathlib import Path

import xxhash

from taskgraph.core.checkpoints.heartbeat import refuse_second_run
from taskgraph.core.system.driver_source import shown_config
from taskgraph.core.system.host_answers import once_on_host
from taskgraph.core.system.invocation import shown
from taskgraph.core.system.listing import matching
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.errors import UsageError
from taskgraph.state.outputs.ledger import all_ledgers
from taskgraph.state.outputs.scope import HOME, OutputScope, make_home, remove_if_empty


def size_of(path: str) -> int:
    """Return the size of a regular file, -1 if it is missing, and -2 for anything else."""
    try:
        status = os.stat(path)
    except (OSError, ValueError):
        return -1
    return status.st_size if stat.S_ISREG(status.st_mode) else -2


class Emptied:
    """The copies in one directory. An object lists them only once."""

    def __init__(self, scope: OutputScope) -> None:
        self._scope, self._directory = scope, Path(scope.root, HOME, "emptied")
        self._listing: dict[str, list[Path]] | None = None
        self._names: set[str] | None = None

    def keep(self, path: str, *, is_unlinked: bool = False) -> None:
        """Copy a file, unless another rank has. A file that `is_unlinked` keeps its content, so a link is enough.

        Raises
        ------
        UsageError
            The copy has failed.
        """
        try:
            make_home(self._scope.root)
            self._directory.mkdir(0o700, exist_ok=True)
            with (self._directory / "lock").open("ab") as lock:
                with suppress(OSError):  # the file system has no locks
                    fcntl.flock(lock, fcntl.LOCK_EX)
                self._copy(path, is_unlinked=is_unlinked)
        except OSError as error:
            if size_of(path) > 0 and not isinstance(error, FileNotFoundError) and self.is_wanted(path):
                raise UsageError(
                    f"{shown(path)} has the output of a stored job, and the program would destroy it, but it cannot be "
                    f"copied to {shown(str(self._directory))} ({error.strerror}): make room there, or create the file "
                    "only if it does not exist"
                ) from None

    def _copy(self, path: str, *, is_unlinked: bool) -> None:
        status = os.stat(path)
        # The name lets the other ranks find the copy without a listing, and sorts the versions by their age.
        place = self._directory / f"{_digest(self._scope.name_of(path))}.{status.st_mtime_ns:020}-{status.st_size}"
        if not status.st_size or place.exists():
            return
        if is_unlinked:
            with suppress(OSError):
                place.hardlink_to(path)
                return
        draft = self._directory / f"draft.{place.name}"
        try:
            shutil.copy2(path, draft)
            draft.rename(place)
        finally:
            draft.unlink(missing_ok=True)

    def is_wanted(self, path: str) -> bool:
        """Return whether a job has written a file, so that its restore would put it back."""
        if self._names is None:
            self._names = {name for one in all_ledgers(self._scope.root) for name in one.names()}
        return self._scope.name_of(path) in self._names

    def copies(self, path: str) -> list[Path]:
        """Return the copies of a file, the oldest first."""
        return self._listed().get(_digest(self._scope.name_of(path)), [])

    def _listed(self) -> dict[str, list[Path]]:
        if self._listing is None:
            self._listing = {}
            for copy in sorted(matching(self._directory, "*.*")):
                self._listing.setdefault(copy.name.partition(".")[0], []).append(copy)
        return self._listing

    def among(self, names: list[str]) -> list[str]:
        """Return the names of the files that have a copy."""
        listing = self._listed()
        return [name for name in names if _digest(name) in listing] if listing else []

    def put_back(self, path: str, copy: Path) -> None:
        """Give a file the content of a copy. Descriptors that the setup code has opened stay valid. Raises OSError."""
        os.makedirs(os.path.dirname(path), exist_ok=True)
        if not os.path.lexists(path):
            with suppress(OSError):
                os.link(copy, path)
        if not (os.path.exists(path) and copy.samefile(path)):
            shutil.copy2(copy, path)

    def drop(self, path: str) -> None:
        """Remove the copies of a file."""
        for copy in self.copies(path):
            copy.unlink(missing_ok=True)

    def tidy(self) -> None:
        """Remove the copies of the files that no unfinished job has written."""
        if copies := matching(self._directory, "*.*"):
            unfinished = (one for one in all_ledgers(self._scope.root) if not one.is_finished)
            wanted = {_digest(name) for one in unfinished for name in one.names()}
            copies = [copy for copy in copies if copy.name.removeprefix("draft.").partition(".")[0] not in wanted]
        with suppress(OSError):
            for copy in copies:
                copy.unlink(missing_ok=True)
            if os.listdir(self._directory) == ["lock"]:
                shutil.rmtree(self._directory)
                remove_if_empty(self._directory.parent)


def _digest(name: str) -> str:
    return xxhash.xxh3_64_hexdigest(os.fsencode(name))


@cache
def refusal_of_second_run() -> str:
    """Return why this program must not begin, if its job is running. ``taskgraph run`` has asked before the launch."""

    def ask() -> str:
        config = shown_config(sys.orig_argv, os.environ)
        try:
            if config and config.given_checkpoint and SupervisedAttempt.of(config.supervised) is None:
                refuse_second_run(config)
        except UsageError as error:
            return str(error)
        return ""

    return once_on_host(("second run",), ask)
