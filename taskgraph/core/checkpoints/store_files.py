"""Access the files of a job's store in the same way on a local disk, on NFS, over sftp and in an object store.

A file gets its name only when it is complete: it is renamed, or the store shows an object only after its upload. This
module does not know what the files mean; `taskgraph.core.checkpoints.store` lists them.

A file counts as missing only if the store has just said so: never after an error, and never by a cached listing.
"""

from __future__ import annotations

import contextlib
import errno
import os
import pwd
import re
import secrets
import shutil
import stat
import time
from collections.abc import Callable, Mapping
from functools import cached_property
from pathlib import PurePosixPath
from typing import Any, TypeVar

from taskgraph.config import JOB_NAME
from taskgraph.core.checkpoints.default_folder import DEFAULT_FOLDER
from taskgraph.core.checkpoints.place import OBJECT_STORES, locate
from taskgraph.core.checkpoints.store_errors import converted_errors, is_lasting, lacks_conditions
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.write_behind import WriteBehind
from taskgraph.errors import CheckpointDamaged, CheckpointError, CheckpointUnavailable

log = shared_logger(__name__)

T = TypeVar("T")

MOST_BYTES = 256 << 20
"""How much is read at most of a file that is read whole, such as a manifest."""
_READS = 5
_PATTERN = re.compile(r"[*?\[]")
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.1, 5.0


class StoreFiles:
    """The directory of one job. `CheckpointStore` describes the parameters.

    Most methods raise the errors of the filesystem, so call them within `converted_errors`.

    Attributes
    ----------
    path, parent, former
        The directory, the one that has all jobs, and the job's directory in earlier releases if that is another.
    owner
        The user who owns the files that this process writes. Over NFS or sftp the process may have another one.
    """

    def __init__(self, url: str, job: str, *, trusting: bool, patience_s: float) -> None:
        if not JOB_NAME.fullmatch(job):
            raise CheckpointError(f"job={job!r} is not a valid job name")
        place = locate(url, os.environ)
        self.url = place.shown
        self.job = job
        self.owner = os.geteuid()
        self._patience_s = patience_s
        self._trusting = trusting
        self._place, self.parent = place, place.path
        self.path = f"{self.parent}/{job}"
        self.former = None if place.former is None else f"{place.former}/{job}"
        self.has_objects = bool(place.protocols & OBJECT_STORES)
        self.is_local = place.is_local
        if not DEFAULT_FOLDER.is_missing(self.path):  # import fsspec now, unless the script may end before it needs it
            self.fs = place.fs

    @cached_property
    def fs(self) -> Any:
        """The filesystem."""
        return self._place.fs

    def patiently(self, access: Callable[[], T]) -> T:
        """Call a function that uses the store. Call it again for a while if the store fails in a way that may pass.

        Raises
        ------
        CheckpointUnavailable
            The store still fails.
        """
        began, pause_s = time.monotonic(), _FIRST_PAUSE_S
        while True:
            try:
                return access()
            except CheckpointUnavailable as error:
                waited_s = time.monotonic() - began
                if waited_s >= self._patience_s:
                    raise CheckpointUnavailable(
                        f"{error}. The store has been failing for {waited_s:.0f} s; its checkpoints were left "
                        "untouched. Try again when it works, or raise checkpoint_timeout_s= to wait longer"
                    ) from error
                if pause_s == _FIRST_PAUSE_S:
                    log.warning("%s; trying again for %.0f s", error, self._patience_s - waited_s)
                time.sleep(min(pause_s, self._patience_s - waited_s))
                pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)

    def converted_errors(self, doing: str) -> contextlib.AbstractContextManager[None]:
        """Convert any exception of a filesystem to a CheckpointError that names the store and the operation."""
        return converted_errors(self.url, doing)

    def _uncached(self) -> Any:
        """Return the filesystem without any listings. Some keep that of a parent if only a path is invalidated."""
        self.fs.invalidate_cache()
        return self.fs

    def read(self, path: str, most: int, *, checks_owner: bool = False) -> bytes:
        """Return the content of a small file, from one request. A file of s3fs refuses to read what was replaced."""
        if not self.is_local:
            return bytes(self._uncached().cat_file(path))[:most]
        with (self.open if checks_owner else self._open_file)(path) as stream:
            return bytes(stream.read(most))

    def open(self, path: str, ahead: int | None = None) -> Any:
        """Open a file for reading. Raises CheckpointDamaged if it belongs to a user who is not trusted.

        A remote file reads `ahead` bytes more than it is asked for. s3fs's default is 50 MiB.
        """
        stream = self._open_file(path) if self.is_local else self._uncached().open(path, "rb", block_size=ahead)
        if self.is_local and not self._trusting:
            user = os.fstat(stream.fileno()).st_uid
            if user != self.owner:
                stream.close()
                raise CheckpointDamaged(
                    f"it belongs to user {user_name(user)}; to resume from files of other users, set resume='require'"
                )
        return stream

    def _open_file(self, path: str) -> Any:
        """Open a local file. A pipe that another user has put there does not count, and nobody waits for it."""
        if DEFAULT_FOLDER.is_missing(path):
            raise FileNotFoundError(path)
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        if not stat.S_ISREG(os.fstat(descriptor).st_mode):
            os.close(descriptor)
            raise FileNotFoundError(f"{path} is not a regular file")
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_SEQUENTIAL)  # the disk reads on while we compute checksums
        return open(descriptor, "rb")

    def refresh(self, name: str) -> None:
        """Forget which files of a subdirectory were missing. NFS does when that is opened: see nfs(5)."""
        if self.is_local:
            os.close(os.open(f"{self.path}/{name}", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))

    def has(self, name: str) -> bool:
        """Return whether the job's directory has a file, without listing it."""
        path = f"{self.path}/{name}"
        return (_exists(path) or _appears(path)) if self.is_local else self._has_remote(path)

    def _has_remote(self, path: str) -> bool:
        try:
            self._uncached().info(path)
        except FileNotFoundError:
            return False
        return True

    def size(self, path: str) -> int:
        """Return the size of a file in bytes."""
        return int(self._uncached().size(path))

    def names(self, directory: str) -> list[str]:
        """Return the names in a directory. Unlike `entries`, this asks a metadata server about none of them."""
        return _local_names(directory) if self.is_local else list(self.entries(directory))

    def sizes(self, directory: str) -> Mapping[str, int | None]:
        """Return the size of each entry of a directory."""
        return {name: entry.get("size") for name, entry in self.entries(directory).items()}

    def entries(self, directory: str) -> Mapping[str, Mapping[str, Any]]:
        """Return what the filesystem says about each entry of a directory. A missing directory has none."""
        if self.is_local:
            return _local_entries(directory)
        try:
            entries = self._uncached().ls(directory, detail=True)
        except FileNotFoundError:
            return {}
        return {PurePosixPath(str(entry["name"])).name: entry for entry in entries}

    def own_entries(self) -> list[str]:
        """Return the entries of the job's directory that belong to `owner`. Only these may be removed."""
        with self.converted_errors("list"):
            return [
                name for name, about in self.entries(self.path).items() if about.get("uid", self.owner) == self.owner
            ]

    def make(self, directory: str) -> None:
        """Make a directory. On a local filesystem only this user can read it."""
        if self.is_local:
            for made, mode in ((self.parent or "/", 0o777), (self.path, 0o700), (directory, 0o700)):
                try:
                    if not os.path.isdir(made):
                        os.makedirs(made, mode)
                except OSError:  # another host may have been faster
                    if not _appears(made):
                        raise
        elif not self.has_objects:  # there it would create the bucket, and need rights on all of it
            self.fs.makedirs(directory, exist_ok=True)

    def create(self, path: str) -> Any:
        """Open a file for writing, and make its directory if necessary."""
        try:
            return self.fs.open(path, "wb")
        except FileNotFoundError:
            self.make(os.path.dirname(path))
            return self.fs.open(path, "wb")

    def put(self, path: str, fill: Callable[[Any], bool], *, is_long: bool = False) -> bool:
        """Write a file that appears only when it is complete, and only if `fill` returns True."""
        if self.has_objects:
            return self._upload(path, fill)
        draft = f"{path}.{secrets.token_hex(4)}.part"
        try:
            with self.create(draft) as stream:
                good = fill(WriteBehind(stream) if self.is_local and is_long else stream)
                if self.is_local:
                    stream.flush()
                    os.fsync(stream.fileno())
        except BaseException:
            self.discard(draft)
            raise
        if good:
            self._rename(draft, path)
        else:
            self.discard(draft)
        return good

    def _upload(self, path: str, fill: Callable[[Any], bool]) -> bool:
        """Do the same as `put` in a store of objects. Closing a file publishes it, so a bad one is not closed."""
        stream, is_published = self.fs.open(path, "wb"), False
        try:
            if fill(stream):
                stream.close()
                is_published = True
        finally:
            if not is_published:
                with contextlib.suppress(Exception):  # the store may be the reason
                    stream.discard()
                stream.closed = True  # else it is closed when it is collected
        return is_published

    def put_bytes(self, path: str, content: bytes) -> None:
        """Write a small file atomically and durably."""

        def fill(stream: Any) -> bool:
            stream.write(content)
            return True

        self.put(path, fill)
        self.sync(os.path.dirname(path))

    def overwrite(self, path: str, content: bytes) -> None:
        """Write a short file in place. Readers may see a mix of old and new content, and old content at its end.

        Over NFS, other machines may see a replaced file late, and elsewhere there would be a moment without any file.
        Besides, a rename is the costliest call for a metadata server.
        """
        if not self.is_local:
            self.fs.pipe_file(path, content)
            return
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        try:
            os.pwrite(descriptor, content, 0)
            self.owner = os.fstat(descriptor).st_uid
        finally:
            os.close(descriptor)

    def put_if_absent(self, path: str, content: bytes) -> None:
        """Write a small file to a remote store, unless it exists."""
        if not (self.has_objects and self._put_conditionally(path, content)) and not self._has_remote(path):
            self.put_bytes(path, content)

    def _put_conditionally(self, path: str, content: bytes, tries: int = _READS) -> bool:
        """Make sure that an object exists, without replacing it. Return False if the store cannot do that."""
        # s3fs before 2024.12 ignores the mode, but all versions pass the condition of S3 on.
        condition = {"IfNoneMatch": "*"} if "s3" in self.fs.protocol else {"mode": "create"}
        try:
            self.fs.pipe_file(path, content, **condition)
        except Exception as error:
            if lacks_conditions(error):
                return False
            if isinstance(error, FileExistsError) or self._has_remote(path):
                return True
            if tries == 1 or is_lasting(error):
                raise
            time.sleep(_FIRST_PAUSE_S)  # S3 answers 409 while another write of the object is under way
            return self._put_conditionally(path, content, tries - 1)
        return True

    def _rename(self, draft: str, path: str) -> None:
        if self.is_local:
            os.replace(draft, path)
            return
        # The old file is removed only if the filesystem refuses to replace it, since a failure in between loses both.
        try:
            self.fs.mv(draft, path)
        except Exception:
            if not self._has_remote(path):
                raise
        if self._has_remote(draft):
            with contextlib.suppress(FileNotFoundError):
                self.fs.rm_file(path)
            self.fs.mv(draft, path)

    def sync(self, directory: str) -> None:
        """Make the names in a directory durable, unless its file system leaves that to the server."""
        if not self.is_local:
            return
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(descriptor)
        except OSError as error:
            if error.errno not in (errno.EINVAL, errno.EOPNOTSUPP, errno.ENOSYS):
                raise
        finally:
            os.close(descriptor)

    def discard(self, draft: str) -> None:
        """Remove a file if that is possible."""
        with contextlib.suppress(Exception):
            self.fs.rm_file(draft)

    def remove_directory(self, directory: str, first: str | None = None) -> None:
        """Remove a directory with its files, beginning with the one named `first`."""
        if self.is_local:
            _remove_local(directory, first)
            return
        if first is not None:
            with contextlib.suppress(FileNotFoundError):
                self.fs.rm_file(f"{directory}/{first}")
        if not _PATTERN.search(directory):
            self._uncached().rm(directory, recursive=True)
            return
        for file in self.entries(directory):  # `rm` would take the name for a pattern, which other jobs may match
            self.fs.rm_file(f"{directory}/{file}")
        if not self.has_objects:
            self.fs.rmdir(directory)


def _local_names(directory: str) -> list[str]:
    """List a directory that other hosts are changing."""
    for tries_left in () if DEFAULT_FOLDER.is_missing(directory) else reversed(range(_READS)):
        try:
            return os.listdir(directory)
        except NotADirectoryError:
            if not os.path.isfile(directory):
                raise
            break
        except FileNotFoundError:
            if not _appears(directory):
                break
        except OSError as error:
            if error.errno != errno.ESTALE or not tries_left:
                raise
    return []


def _local_entries(directory: str) -> dict[str, dict[str, int]]:
    """Describe the entries of such a directory. What other hosts remove meanwhile is left out."""
    entries = {}
    for name in _local_names(directory):
        try:
            status = os.stat(f"{directory}/{name}")
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE, errno.ELOOP):
                raise
        else:
            entries[name] = {"size": status.st_size, "uid": status.st_uid, "mtime": status.st_mtime_ns}
    return entries


def _appears(path: str) -> bool:
    """Return whether a missing path exists after all. NFS remembers an absence until the parent is opened: nfs(5)."""
    parent = os.path.dirname(path)
    if parent != path and (os.path.isdir(parent) or _appears(parent)):
        with contextlib.suppress(OSError):  # we may be allowed to enter it, but not to read it
            os.close(os.open(parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC))
    return _exists(path)


def _exists(path: str) -> bool:
    try:
        os.stat(path)
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


def _remove_local(path: str, first: str | None) -> None:
    """Remove a directory. No link that another user has put there is followed."""
    directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        if first is not None:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(first, dir_fd=directory)
    finally:
        os.close(directory)
    shutil.rmtree(path)


def user_name(number: int) -> str:
    """Return the name of a user of this machine, or the number if the user has no name."""
    try:
        return pwd.getpwuid(number).pw_name
    except KeyError:
        return str(number)
