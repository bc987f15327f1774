"""Write the pieces of shared state into packs, so that a host stores each piece once per boundary.

The first rank to reach a boundary writes all its pieces into a pack. Meanwhile the others compute their digests, and
add a pack only for pieces that differ. `taskgraph.core.snapshots.pieces` describes the layout of a pack.

Rule 1: a rank looks for missing pieces and writes them under a lock, which the kernel releases if the rank dies. Each
generation has its own lock, so a stopped rank delays nobody once it has been declared dead. The lock only saves memory
and work. The slot table alone is enough to keep two processes from writing into one pack.
Rule 2: the holder of the lock waits for no other rank. So a rank may wait for the lock without answering messages.
Rule 3: a pack's slot has an owner only while it is being allocated or written. Any rank may free it or reuse it.
Rule 4: a digest is computed from the stored bytes, so it matches them even if another thread changes the source.
Rule 5: a slot is not written while a process keeps arrays in it. That process holds a shared lock on the slot's lock
file.
Rule 6: a piece is not copied if it is still in the same place from the slot's previous pack. The *seal* at the end of
the slot proves that this pack was written completely, and that no process has taken the slot since.
"""

from __future__ import annotations

import fcntl
import os
import threading
import time
import weakref
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, TypeAlias

import numpy as np
import xxhash
from numpy.typing import NDArray

from taskgraph import thresholds, trace
from taskgraph._native.snapshots.slots import SHARED
from taskgraph.core.protocol.shared_pieces import DIGEST_BYTES, Digest
from taskgraph.core.snapshots.pages import in_background
from taskgraph.core.snapshots.pieces import INDEX_ENTRY, PieceIndex, offsets_in_pack
from taskgraph.core.snapshots.slot_file import SlotMemory
from taskgraph.core.snapshots.slot_pool import shaped_like
from taskgraph.core.snapshots.slot_space import check_shared_space
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.errors import EpochAborted, UsageError
from taskgraph.ids import Epoch, Generation

Piece: TypeAlias = "NDArray[np.uint8] | DeviceMemory"

_CHUNK = 256 << 10
"""The number of bytes that are copied and then hashed at a time, while they are still in the CPU cache."""
_PAGE = 4096
_CYCLES_PER_PACK = 2
"""The cycle of a slot advances when it is taken, and when writing begins."""
_REFRESH = 64
"""A slot is rewritten completely once in this many packs, so that a flipped bit does not spoil all later snapshots."""
_NAPS_S = 0.00005, 0.002
"""The first and the longest sleep of a rank that is waiting for the lock, in seconds."""


def as_piece(value: NDArray[Any] | bytes | bytearray | memoryview | DeviceMemory) -> Piece:
    """Return the bytes of a contiguous value, without a copy."""
    if isinstance(value, np.ndarray):
        return value.ravel("K").view(np.uint8)
    return value if isinstance(value, DeviceMemory) else np.frombuffer(value, np.uint8)


def digest_of(piece: Piece | memoryview) -> Digest:
    """Return the digest of a piece, which is the 128-bit XXH3, as in checkpoints."""
    hasher = xxhash.xxh3_128()
    hasher.update(piece.copy() if isinstance(piece, DeviceMemory) else piece)
    return hasher.digest()


def may_equal(piece: Piece, copy: NDArray[np.uint8]) -> bool:
    """Return True if a sample of a piece matches a copy, so that hashing the piece will probably spare us the copy."""
    if isinstance(piece, DeviceMemory) or len(piece) != len(copy):
        return False
    stride = len(copy) // 64 | 1  # odd, so that all byte positions within a number are sampled
    return piece[::stride].tobytes() == copy[::stride].tobytes()


def _copy(piece: Piece, target: NDArray[np.uint8]) -> Digest:
    if isinstance(piece, DeviceMemory):
        piece.read_into(target)
        return digest_of(target)
    hasher = xxhash.xxh3_128()
    for start in range(0, len(piece), _CHUNK):
        target[start : start + _CHUNK] = piece[start : start + _CHUNK]
        hasher.update(target.data[start : start + _CHUNK])
    return hasher.digest()


def _size_of_pack(lengths: Sequence[int]) -> int:
    return offsets_in_pack(lengths)[-1] + DIGEST_BYTES


def _seal(index: bytes, slot: int, cycle: int) -> Digest:
    return xxhash.xxh3_128_digest(b"%d %d " % (slot, cycle) + index)


def _left_in(memory: NDArray[np.uint8], count: int, slot: int, cycle: int) -> dict[int, Digest]:
    """Return the digests of a slot's previous pack by offset, if it is intact and had `count` pieces (rule 6)."""
    index = memory[: INDEX_ENTRY.size * count].tobytes()
    is_sealed = memory[-DIGEST_BYTES:].tobytes() == _seal(index, slot, cycle - _CYCLES_PER_PACK)
    if not (index and is_sealed) or cycle // _CYCLES_PER_PACK % _REFRESH == 0:
        return {}
    digests, lengths = zip(*INDEX_ENTRY.iter_unpack(index), strict=True)
    return dict(zip(offsets_in_pack(lengths), digests, strict=False))


def _put(piece: Piece, digest: Digest | None, place: NDArray[np.uint8], left: Digest | None) -> Digest:
    """Copy a piece, unless `place` still holds it. `left` is the digest of what is there. Return the piece's digest."""
    if left is not None and may_equal(piece, place) and (digest or digest_of(piece)) == left:
        return left
    return _copy(piece, place)


class Packs:
    """One rank's access to the packs of its host. Only one thread may use it.

    Methods raise `EpochAborted` if their generation is over, and `UsageError` if the host has too little memory.

    Attributes
    ----------
    host, index
        The slots of the host, and the pieces that it has.
    """

    def __init__(self, slots: SlotDir) -> None:
        self.host = slots
        self._slots = SlotDir(slots.path, slots.table)  # separate, so that a thread can allocate in its file
        self._table = slots.table
        self.index = PieceIndex(self._slots)
        self._mapped: set[SlotMemory] = set()
        self._reserved: set[int] = set()
        self._warming: threading.Thread | None = None

    # ---- writing ----

    def add(
        self, boundary: Epoch, generation: Generation, pieces: Sequence[Piece], known: Sequence[Digest | None] = ()
    ) -> list[Digest]:
        """Store those pieces of a boundary that the host lacks. Return all digests, using any that are `known`."""
        known = known or [None] * len(pieces)
        self._table.frees_shared = True
        if not self.index.at(boundary):
            with self._lock(generation, waits=False) as is_locked:
                if is_locked and not self.index.at(boundary):
                    return self._write(boundary, generation, pieces, known)
        digests = [digest or digest_of(piece) for piece, digest in zip(pieces, known, strict=True)]
        if self._missing(boundary, digests):
            with self._lock(generation):
                if missing := self._missing(boundary, digests):
                    written = self._write(boundary, generation, [pieces[at] for at in missing.values()], list(missing))
                    stored = dict(zip(missing, written, strict=True))
                    return [stored.get(digest, digest) for digest in digests]
        return digests

    def _missing(self, boundary: Epoch, digests: Iterable[Digest]) -> dict[Digest, int]:
        held = self.index.at(boundary)
        return {digest: at for at, digest in enumerate(digests) if digest not in held}

    def _write(
        self, boundary: Epoch, generation: Generation, pieces: Sequence[Piece], known: Sequence[Digest | None]
    ) -> list[Digest]:
        # The largest come first, so that they stay in place when the length of a pickle changes.
        order = sorted(range(len(pieces)), key=lambda at: -pieces[at].nbytes)
        lengths = [pieces[at].nbytes for at in order]
        size = _size_of_pack(lengths)
        slot = self._take_free(size)
        slot = self._make(size) if slot is None else slot
        try:
            self._table.settle(slot)
            if (cycle := self._table.begin(slot, generation)) < 0:
                raise EpochAborted
            memory = self._map(slot)
            left = _left_in(memory, len(pieces), slot, cycle)
            digests = {
                at: _put(pieces[at], known[at], memory[offset : offset + pieces[at].nbytes], left.get(offset))
                for at, offset in zip(order, offsets_in_pack(lengths), strict=False)
            }
            index = b"".join(map(INDEX_ENTRY.pack, digests.values(), lengths))
            memory.data[: len(index)] = index
            memory.data[-DIGEST_BYTES:] = _seal(index, slot, cycle)
            trace.reached("snapshot.middle")
            checksum, parts = zlib.crc32(index), len(pieces)
            if self._table.complete(slot, cycle, generation, boundary, generation, 0, 0, checksum, parts):
                raise EpochAborted
        finally:
            self._table.disown(slot)
        return [digests[at] for at in range(len(pieces))]

    @contextmanager
    def _lock(self, generation: Generation, *, waits: bool = True) -> Iterator[bool]:
        """Hold the lock of a generation (rule 1). Without `waits`, yield whether it was free."""
        descriptor = self._open(f"packs-{generation}")
        try:
            nap_s, longest_s = _NAPS_S
            while not (is_locked := _try_lock(descriptor, fcntl.LOCK_EX)) and waits:
                if not self._table.admits(generation):
                    raise EpochAborted
                time.sleep(nap_s)
                nap_s = min(2 * nap_s, longest_s)
            yield is_locked
        finally:
            _unlock(descriptor)

    def _open(self, name: str) -> int:
        return os.open(self._slots.path / name, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)

    # ---- slots ----

    def _memory(self, slot: int) -> SlotMemory:
        return SlotMemory(*self._table.memory(slot))

    def _free(self) -> list[tuple[int, int, int]]:
        """Return the size, the index and the cycle of each slot that this process may take, the smallest first."""
        left = [(slot, cycle) for slot, cycle, owner in self._table.others(SHARED) if self._slots.is_gone(owner)]
        return sorted((self._memory(slot).size, slot, cycle) for slot, cycle in left if not self._is_read(slot))

    def _take_free(self, size: int) -> int | None:
        """Take a free slot that suits a pack of this size, and return it in state MAKING. Return None if none does."""
        for room, slot, cycle in self._free():
            if _suits(room, size) and self._table.take(slot, cycle, self._slots.owner):
                return slot
        return None

    def _make(self, size: int) -> int:
        """Return a new slot in state MAKING. It replaces the free ones that are too small."""
        for room, slot, cycle in self._free():
            if room < size and self._table.take(slot, cycle, self._slots.owner):
                self._slots.drop(slot)
        size = -(-(size + size // 256) // _PAGE) * _PAGE
        if size > thresholds.LARGE_STATE:
            check_shared_space(self._slots.path, size)
        if (slot := self._table.add(SHARED, self._slots.owner)) < 0:
            raise UsageError(
                f"all {self._table.capacity} snapshot slots of this host are in use: run fewer tasks on it"
            )
        try:
            self._table.place(slot, *self._slots.files.allocate(size))
        except BaseException:
            self._slots.drop(slot)
            raise
        return slot

    def _map(self, slot: int) -> NDArray[np.uint8]:
        memory = self._memory(slot)
        if memory not in self._mapped:
            self._slots.files.map_pages(memory)
            self._mapped.add(memory)
        return np.frombuffer(memoryview(self._slots.files.map(memory)), np.uint8, memory.size, memory.start)

    def _add_free(self, size: int) -> None:
        slot = self._make(size)
        self._table.settle(slot)
        self._table.disown(slot)

    # ---- memory in advance ----

    def reserve(self, lengths: Sequence[int], generation: Generation, count: int) -> None:
        """Make sure that the host has `count` slots for packs with pieces of these lengths."""
        self._table.frees_shared = True
        size = _size_of_pack(lengths)
        if size not in self._reserved:
            with self._lock(generation):
                rooms = [room for room, _, _ in self._free()] + [pack.size for pack in self._slots.inventory(SHARED)]
                for _ in range(count - sum(_suits(room, size) for room in rooms)):
                    self._add_free(size)
            self._reserved.add(size)

    @property
    def is_coming(self) -> bool:
        """Whether the memory that `is_ready` has requested is still being allocated."""
        return self._warming is not None and self._warming.is_alive()

    def is_ready(self, nbytes: int, generation: Generation) -> bool:
        """Return True if there is memory for a pack of `nbytes` bytes. If not, start allocating it in a thread."""
        if self.is_coming:
            return False
        has_tried, self._warming = self._warming is not None, None
        size = nbytes + nbytes // 32  # with the index, and the gaps between pieces of 4 KiB
        boundaries = {pack.boundary for pack in self._slots.inventory(SHARED) if _suits(pack.size, size)}
        if has_tried or self._has_free(size) or len(boundaries) >= self.host.room:  # a commit will free one
            return True
        self._warming = in_background(lambda: self._warm(size, generation))
        return False

    def _has_free(self, size: int) -> bool:
        return any(_suits(room, size) for room, _, _ in self._free())

    def _warm(self, size: int, generation: Generation) -> None:
        # Errors can be ignored, since the snapshot that needs the memory will get the same one in the main thread.
        with suppress(EpochAborted, UsageError, OSError), self._lock(generation):
            if not self._has_free(size):
                self._add_free(size)

    # ---- arrays that stay in a pack ----

    def keep(
        self, boundary: Epoch, generation: Generation, arrays: Sequence[NDArray[Any] | DeviceMemory]
    ) -> list[NDArray[Any]] | None:
        """Store contiguous arrays, and return views of the stored copies, which stay unchanged while in use (rule 5).

        Returns None if the packs of the boundary have been freed meanwhile.
        """
        digests = self.add(boundary, generation, list(map(as_piece, arrays)))
        held = self.index.at(boundary)
        if any(digest not in held for digest in digests):
            return None
        readers = {pack: _Reader(self._open(f"pack-{pack.slot}")) for pack in {held[one].pack for one in digests}}
        if not all(reader.is_locked and self._table.is_whole(*pack[6:8]) for pack, reader in readers.items()):
            return None
        copies = [shaped_like(array, held[digest].memory) for array, digest in zip(arrays, digests, strict=True)]
        for copy, digest in zip(copies, digests, strict=True):
            readers[held[digest].pack].last_as_long_as(copy)
        return copies

    def _is_read(self, slot: int) -> bool:
        if not (self._slots.path / f"pack-{slot}").exists():
            return False
        descriptor = self._open(f"pack-{slot}")
        try:
            return not _try_lock(descriptor, fcntl.LOCK_EX)
        finally:
            _unlock(descriptor)


class _Reader:
    """Holds a shared lock on an open file as long as it lives, also while the exit handlers of the process run."""

    def __init__(self, descriptor: int) -> None:
        weakref.finalize(self, os.close, descriptor).atexit = False
        self.is_locked = _try_lock(descriptor, fcntl.LOCK_SH)

    def last_as_long_as(self, array: NDArray[Any]) -> None:
        weakref.finalize(array, id, self).atexit = False


def _suits(room: int, size: int) -> bool:
    """Return True if a slot suits a pack. The upper limit keeps a few odd pieces from taking a whole model's slot."""
    return size <= room <= 2 * size + _PAGE


def _try_lock(descriptor: int, kind: int) -> bool:
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _unlock(descriptor: int) -> None:
    fcntl.flock(descriptor, fcntl.LOCK_UN)  # closing is not enough if the process has forked meanwhile
    os.close(descriptor)
