"""Keep one copy of a very large argument on each host: a file in shared memory, which each call maps privately.

The process that packs a call writes the original, and removes it with its last reference to the `BlobFile`. The dealer
sends a copy to one rank of each further host that needs it, and has the copies removed once the original is gone.
"""

from __future__ import annotations

import itertools
import mmap
import os
import shutil
import weakref
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import xxhash

from taskgraph.core.system.memory_file import memory_file
from taskgraph.core.system.origin import own_work
from taskgraph.data_classes import dataclass
from taskgraph.pools.messages import PackedCall

SHARED_BYTES = 4 << 20
"""A blob of this size becomes a file."""

_MOST_MAPPINGS = 128
"""A call reads its further blobs, since each mapping takes a file descriptor."""

_COPY = ".copy"
_numbers = itertools.count()


@dataclass(frozen=True)
class BlobFile:
    """Stands for a blob in a call. Its name is never used again, so a removal cannot hit a newer file."""

    name: str
    size: int

    def __len__(self) -> int:
        return self.size


def files_of(call: PackedCall) -> list[BlobFile]:
    """Return the blobs of a call that are files."""
    return [blob for blob in call.blobs.values() if isinstance(blob, BlobFile)]


class HostBlobs:
    """The directory of a host's blobs."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._descriptors: dict[str, int] = {}
        self._originals = weakref.WeakValueDictionary[int, BlobFile]()

    def keep(self, digest: int, content: Any) -> BlobFile | bytes:
        """Return the blob with the content of a buffer. A large one is an original, which is written if it is new."""
        if len(content) < SHARED_BYTES:
            return bytes(content)
        if (blob := self._originals.get(digest)) is None:
            blob = BlobFile(f"{os.getpid()}-{next(_numbers)}-{digest:x}", len(content))
            self._write(blob.name, content)
            weakref.finalize(blob, self._release, blob.name, os.getpid())
            self._originals[digest] = blob
        return blob

    def update_copies(self, copies: dict[str, bytes | None]) -> None:
        """Carry out `StationOrders.copies`."""
        for name, content in copies.items():
            if content is None:
                self._remove(name + _COPY)
            else:
                self._write(name + _COPY, content)

    def remove_copies(self) -> None:
        """Remove all copies, since a new dealer would not know of them."""
        for name in {*os.listdir(self.directory), *self._descriptors}:
            if _COPY in name:
                self._remove(name)

    def remove_orphans(self) -> None:
        """Remove the originals of processes that have died."""
        for name in os.listdir(self.directory):
            if _COPY not in name and not os.path.exists(f"/proc/{name.partition('-')[0]}"):
                self._remove(name)

    def close(self) -> None:
        """Free the anonymous files of this process. All others go with the host's directory."""
        for name in list(self._descriptors):
            self._remove(name)

    def has_all(self, call: PackedCall) -> bool:
        """Return whether this host has the files of a call."""
        return all(self._path(blob).exists() for blob in files_of(call))

    def opened(self, call: PackedCall) -> PackedCall:
        """Return a call whose files are ready to be mapped. Raise FileNotFoundError if one has been removed."""
        if not call.blobs:
            return call
        blobs = dict(call.blobs)
        for count, (digest, blob) in enumerate(sorted(blobs.items(), key=lambda item: -len(item[1]))):
            if isinstance(blob, BlobFile):
                blobs[digest] = OpenBlob(self._path(blob)) if count < _MOST_MAPPINGS else self.read(blob)
        return call._replace(blobs=blobs)

    def read(self, blob: BlobFile) -> bytes:
        """Return the content of a blob."""
        return self._path(blob).read_bytes()

    def _path(self, blob: BlobFile) -> Path:
        original = self.directory / blob.name
        return original if original.exists() else self.directory / (blob.name + _COPY)

    def _write(self, name: str, content: Any) -> None:
        unfinished = self.directory / f"{name}.part"
        with own_work():
            # A container may have only 64 MB there, which snapshots need too. Anonymous files have no such limit.
            if 2 * len(content) > shutil.disk_usage(self.directory).free:
                descriptor = self._descriptors[name] = memory_file("taskgraph-argument")
                unfinished.symlink_to(f"/proc/{os.getpid()}/fd/{descriptor}")
            unfinished.write_bytes(content)
            unfinished.rename(self.directory / name)

    def _release(self, name: str, owner: int) -> None:
        if os.getpid() == owner:  # a fork runs finalizers too
            self._remove(name)

    def _remove(self, name: str) -> None:
        with own_work():
            (self.directory / name).unlink(missing_ok=True)
        if name in self._descriptors:
            os.close(self._descriptors.pop(name))


class OpenBlob:
    """A blob's file, which stays readable even if it is removed."""

    def __init__(self, path: Path) -> None:
        self._descriptor = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, self._descriptor)

    def view(self) -> BlobView:
        """Return a private view. Only the pages that are written to take memory."""
        view = BlobView(self._descriptor, 0, access=mmap.ACCESS_COPY)
        view.blob = self
        return view


class BlobView(mmap.mmap):
    """A private view of a blob."""

    blob: OpenBlob

    def has_changed(self) -> bool:
        """Return whether it differs from the blob. Reading it all would take longer than many calls do."""
        first, count = np.frombuffer(self, np.uint8).ctypes.data // mmap.PAGESIZE, -(-len(self) // mmap.PAGESIZE)
        # https://www.kernel.org/doc/html/latest/admin-guide/mm/pagemap.html
        with own_work(), suppress(OSError), open("/proc/self/pagemap", "rb", buffering=0) as table:
            kinds = np.frombuffer(os.pread(table.fileno(), 8 * count, 8 * first), np.uint64) >> 61
            if len(kinds) == count and not kinds[kinds & 1 == 0].any():  # each page is the file's, or was never used
                return False
        return xxhash.xxh3_128_digest(self) != xxhash.xxh3_128_digest(self.blob.view())


class BlobCopies:
    """The dealer's list of the copies on other hosts, given its own host's blobs."""

    def __init__(self, originals: HostBlobs) -> None:
        self._originals = originals
        self._writers = defaultdict[str, dict[int, int]](dict)
        """For each name, the rank that has stored it on each host."""

    def needed(self, call: PackedCall, host: int, rank: int) -> dict[str, bytes]:
        """Return the blobs that a rank has to store for a call, because its host lacks them."""
        copies = {}
        for blob in files_of(call):
            if host not in self._writers[blob.name]:
                with suppress(FileNotFoundError):  # main has just ended
                    copies[blob.name] = self._originals.read(blob)
                    self._writers[blob.name][host] = rank
        return copies

    def expired(self) -> list[tuple[int, str]]:
        """Forget the copies whose originals are gone. Return the rank and the name of each."""
        if not self._writers:
            return []
        gone = self._writers.keys() - os.listdir(self._originals.directory)
        return [(rank, name) for name in gone for rank in self._writers.pop(name).values()]
