"""Tell whether a job's input or output is still what it was, reading as little of it as possible.

Like Git's index, a fingerprint has a file's size and times, and the content is read only if these differ. The times of
a file that has only just been written prove nothing, since a second write may fall into the same tick of the file
system's clock: https://git-scm.com/docs/racy-git

``taskgraph run`` compares files too, so this module must not import NumPy.
"""

from __future__ import annotations

import os
import stat
import time
from collections.abc import Iterable
from contextlib import suppress
from functools import cache

import xxhash

from taskgraph.core.protocol.paths import listed
from taskgraph.core.system.invocation import shown
from taskgraph.data_classes import NamedTuple
from taskgraph.notices import say

MOST_HASHED = 64 << 20
"""The largest file that `digest_of_file` reads, in bytes."""
ABSENT = ""
"""The fingerprint of a file that does not exist."""
_SAMPLES, _SAMPLE_BYTES = 64, 16 << 10
_TICK_NS = 2 * 10**9
"""The coarsest resolution of a file's times. Lustre has one second."""
_READING_S = 3.0
"""How long one set of files may take to read. A job that is about to reach its time limit may be waiting."""
_STAT = os.stat  # `taskgraph.run` replaces it


class Stamp(NamedTuple):
    """The size of a file, and when its content and its inode were last changed, in nanoseconds."""

    size: int
    modified: int
    changed: int


class FileFingerprint(NamedTuple):
    """A stamp, a digest of samples of the content, and one of all of it. A digest that was too costly is empty."""

    stamp: Stamp
    samples: str
    content: str

    def encode(self) -> str:
        """Return the text that a job stores."""
        return ":".join(map(str, (*self.stamp, self.samples, self.content)))

    @classmethod
    def decode(cls, text: str) -> FileFingerprint | None:
        """Read such a text. Return None for any other, such as the digest that earlier releases have stored."""
        with suppress(ValueError):
            size, modified, changed, samples, content = text.split(":")
            return cls(Stamp(int(size), int(modified), int(changed)), samples, content)
        return None


_known: dict[str, FileFingerprint] = {}
"""Each job of a sweep, and each of its checkpoints, asks for the same files."""


def stamp_of(path: str) -> Stamp | None:
    """Return the stamp of a regular file, or None if there is none."""
    with suppress(OSError, ValueError):
        if stat.S_ISREG((status := _STAT(path)).st_mode):
            return Stamp(status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    return None


def fingerprints_of(paths: Iterable[str], budget: int = 0) -> dict[str, str]:
    """Return the encoded fingerprints of those files that exist. Files are read whole until `budget` bytes are used."""
    found, until, locked = {}, time.monotonic() + _READING_S, cache(_locked_inodes)
    for path in paths:
        with suppress(OSError):
            if (stamp := stamp_of(path)) is None:
                continue
            if time.monotonic() > until or (locked() and _STAT(path).st_ino in locked()):
                known = _known.get(path)
                found[path] = (known if known and known.stamp == stamp else FileFingerprint(stamp, "", "")).encode()
            else:
                is_whole = stamp.size <= budget
                budget -= stamp.size if is_whole else 0
                found[path] = _fingerprint(path, stamp, is_whole=is_whole).encode()
    return found


def digest_of_file(path: str, most_hashed: int = MOST_HASHED) -> str:
    """Return a digest that is the same for each copy of a file, such as a module, or `ABSENT`.

    A file of more than `most_hashed` bytes is not read, and is described by its size and modification time.
    """
    with suppress(OSError):
        if (stamp := stamp_of(path)) and stamp.size > most_hashed:
            return f"{stamp.size} bytes at {stamp.modified}"
        if stamp:
            with open(path, "rb") as file:
                return xxhash.xxh3_128_hexdigest(file.read())
    return ABSENT


def is_unchanged(path: str, stored: str, *, is_copy: bool = False) -> bool:
    """Return whether an input still has the content that a fingerprint or a `digest_of_file` describes.

    If the content was not read whole, the modification time must be the same too, unless the file `is_copy`.
    """
    old, stamp = FileFingerprint.decode(stored), stamp_of(path)
    if old is None:
        now = digest_of_file(path, 0 if " " in stored else MOST_HASHED)
        return now == stored or (is_copy and now.partition(" at ")[0] == stored.partition(" at ")[0])
    if stamp is None or stamp.size != old.stamp.size or stamp == old.stamp:
        return stamp == old.stamp
    if not old.samples:
        return stamp.modified == old.stamp.modified
    with suppress(OSError):
        new = _fingerprint(path, stamp, is_whole=bool(old.content))
        if old.content:
            return new.content == old.content
        return new.samples == old.samples and (is_copy or stamp.modified == old.stamp.modified)
    return False


def is_still_there(path: str, stored: str) -> bool:
    """Return whether an output still begins with its old bytes. More may have been appended, as to a log."""
    old, stamp = FileFingerprint.decode(stored), stamp_of(path)
    if old is None or stamp is None or stamp.size < old.stamp.size:
        return False
    if not old.samples:
        return stamp.modified == old.stamp.modified
    with suppress(OSError):
        return stamp == old.stamp or _sampled(path, old.stamp.size) == old.samples
    return False


def list_changes(paths: Iterable[str]) -> None:
    """Report the files that have changed, if there are any."""
    if names := [shown(path) for path in dict.fromkeys(paths)]:
        say(f"the job continues with files that have changed since its checkpoint: {listed(names)}")


def _locked_inodes() -> set[int]:
    """Return the files on which this process has a POSIX lock. Closing any descriptor of one would release it."""
    with suppress(OSError), open("/proc/locks") as lines:
        own = (row for row in map(str.split, lines) if row[1] == "POSIX" and row[4] == str(os.getpid()))
        return {int(row[5].rpartition(":")[2]) for row in own}
    return set()


def _fingerprint(path: str, stamp: Stamp, *, is_whole: bool) -> FileFingerprint:
    known = _known.get(path)
    if known is None or known.stamp != stamp or (is_whole and not known.content):
        if time.time_ns() - stamp.changed < _TICK_NS:
            stamp = stamp._replace(changed=0)  # it equals no later stamp
        samples = _sampled(path, stamp.size)
        if stamp.size <= _SAMPLES * _SAMPLE_BYTES:
            content = samples
        else:
            content = _digest(path, range(0, stamp.size, 1 << 22), 1 << 22) if is_whole else ""
        known = _known[path] = FileFingerprint(stamp, samples, content)
    return known


def _sampled(path: str, size: int) -> str:
    """Return a digest of the first `size` bytes: of all if they are few, and else of samples from end to end."""
    if size <= _SAMPLES * _SAMPLE_BYTES:
        return _digest(path, [0], size)
    last = size - _SAMPLE_BYTES
    return _digest(path, (last * index // (_SAMPLES - 1) for index in range(_SAMPLES)), _SAMPLE_BYTES)


def _digest(path: str, offsets: Iterable[int], length: int) -> str:
    digest = xxhash.xxh3_64()
    with open(path, "rb") as file:
        for offset in offsets:
            file.seek(offset)
            digest.update(file.read(length))
    return digest.hexdigest()
