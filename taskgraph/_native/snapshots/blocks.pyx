"""The content of a slot, divided into blocks. Blocks are compared, copied and hashed in one pass without the GIL.

A snapshot is a sequence of *parts* (arrays, then byte strings). Each part is divided into blocks of the same size, and
the last block may be shorter. The memory of a slot contains, for P parts::

    0        room of each part, then length of each part, in bytes
    16 P     hash of each block
    ...      the parts, each at a multiple of 64

Rule 1: this process knows a *version* of each block: the number of the write that produced its content, 0 if unknown.
If a block has the same version in two slots, its bytes are equal. So a slot with a snapshot from three boundaries ago
only needs the blocks that have changed since. Versions are private: another process cannot use them, and starts at 0.
Rule 2: a block that equals that of the base is copied from the base, with the hash of the base. It is not copied from
the source, which another thread may be changing. It is not hashed again either, so a damaged block of the base keeps
the hash that reveals the damage.
Rule 3: a hash is computed from the stored bytes, in the same pass.
Rule 4: rooms and lengths are used from private copies. Those in the slot are for other processes, which read them once
and compare their checksum before they rely on them.
"""

cimport cython
from cpython.bytes cimport PyBytes_AS_STRING
from libc.stdint cimport uint8_t, uint64_t
from libc.stdlib cimport calloc, free, malloc
from libc.string cimport memcmp, memcpy, memset

from taskgraph._native.memory.blockhash cimport copy_and_hash, drain_stores, hash_bytes
from taskgraph._native.snapshots.deltahead cimport Run
from taskgraph._native.memory.pinned cimport PinnedBuffers, Buffer
from taskgraph._native.thresholds cimport GIL_BYTES, UNCACHED_BYTES, took

import struct

cdef enum:
    LINE = 64
    STREAM_ALIGNED = 16


cdef inline uint64_t blocks_of(uint64_t nbytes, uint64_t block) noexcept nogil:
    return nbytes // block + (nbytes % block != 0)


cdef inline uint64_t aligned(uint64_t nbytes) noexcept nogil:
    return (nbytes + LINE - 1) // LINE * LINE


@cython.final
cdef class Blocks:
    """The parts of one slot in mapped memory.

    Parameters
    ----------
    memory
        The mapped memory, writable. It stays exported as long as this object lives.
    start, size : int
        The slot has `size` bytes from `start` in `memory`. `start` is a multiple of 64.
    block : int
        Size of a block in bytes, a multiple of 1024.
    rooms : sequence of int
        The maximum size of each part in bytes.

    Attributes
    ----------
    parts : int
        Number of parts.
    memory
        As above.

    Raises
    ------
    ValueError
        The parts do not fit into the slot.
    """
    def __cinit__(self, memory, uint64_t start, uint64_t size, uint64_t block, rooms):
        cdef Py_ssize_t i
        cdef uint64_t end, room, blocks = 0
        self.pinned = PinnedBuffers([memory], True)
        self.memory = memory
        self.origin = self.pinned.buffers[0].origin
        end = self.pinned.buffers[0].nbytes
        if block == 0 or block % 1024 or start % LINE or start > end or size > end - start:
            raise ValueError(f"blocks of {block} bytes in {size} bytes at {start} of {end}")
        self.block = block
        self.parts = len(rooms)
        for room in rooms:
            if room > size:
                raise ValueError(f"a part of {room} bytes does not fit into {size}")
            blocks += blocks_of(room, block)
        self.rooms = <uint64_t*>calloc(4 * self.parts + 2 + blocks + blocks // 8 + 1, sizeof(uint64_t))
        if self.rooms == NULL:
            raise MemoryError
        self.length = self.rooms + self.parts
        self.starts = self.length + self.parts
        self.firsts = self.starts + self.parts + 1
        for i in range(self.parts):
            self.rooms[i] = rooms[i]
            self.firsts[i + 1] = self.firsts[i] + blocks_of(self.rooms[i], block)
        self.numbers = self.origin + start
        self.hashes = <uint64_t*>(self.numbers + 16 * self.parts)
        self.starts[0] = aligned(start + 16 * self.parts + 8 * self.firsts[self.parts])
        for i in range(self.parts):
            self.starts[i + 1] = aligned(self.starts[i] + self.rooms[i])
        if self.starts[self.parts] > start + size:
            raise ValueError(f"parts of {rooms} bytes do not fit into {size}")
        self.versions = self.firsts + self.parts + 1
        self.changed = <uint8_t*>(self.versions + blocks)
        self.stream = size >= UNCACHED_BYTES
        if self.stream:
            took("slot that bypasses the caches")

    def __dealloc__(self):
        free(self.rooms)

    @staticmethod
    def size(uint64_t block, rooms):
        """Return how many bytes a slot with these rooms needs, a multiple of 64."""
        cdef uint64_t room, blocks = 0, nbytes = 0
        for room in rooms:
            blocks += blocks_of(room, block)
            nbytes += aligned(room)
        return int(aligned(16 * <uint64_t>len(rooms) + 8 * blocks) + nbytes)

    @staticmethod
    def stored(memory, uint64_t start, uint64_t size, uint64_t block, uint64_t parts, uint64_t sizes):
        """Return the content of a slot that another process has written.

        Parameters
        ----------
        sizes
            The result of `describe` after the write.

        Raises
        ------
        ValueError
            Rooms and lengths are damaged.
        """
        cdef const uint8_t[::1] content = memory
        cdef uint64_t end = <uint64_t>content.shape[0]
        cdef Blocks blocks
        if start > end or size > end - start or 16 * parts > size or parts > size:
            raise ValueError(f"{parts} parts in {size} bytes at {start} of {end}")
        numbers = bytes(content[start:start + 16 * parts])
        if hash_bytes(PyBytes_AS_STRING(numbers), 16 * parts) != sizes:
            raise ValueError("the sizes of the parts do not match their checksum")
        numbers = struct.unpack(f"<{2 * parts}Q", numbers)
        blocks = Blocks(memory, start, size, block, numbers[:parts])
        blocks.set_lengths(numbers[parts:])
        return blocks

    cpdef uint64_t describe(self) noexcept:
        """Write the rooms and lengths to the slot, for other processes. Return their checksum."""
        memcpy(self.numbers, self.rooms, 16 * self.parts)
        return hash_bytes(self.rooms, 16 * self.parts)

    def fits(self, lengths):
        """Return True if there is room for parts of these lengths."""
        cdef Py_ssize_t i
        if len(lengths) != self.parts:
            return False
        for i in range(self.parts):
            if <uint64_t>lengths[i] > self.rooms[i]:
                return False
        return True

    @property
    def lengths(self):
        """The bytes of each part of the snapshot."""
        return tuple([int(self.length[i]) for i in range(self.parts)])

    cdef int set_lengths(self, lengths) except -1:
        cdef Py_ssize_t i
        if len(lengths) != self.parts:
            raise ValueError(f"{len(lengths)} parts for a slot of {self.parts}")
        for i in range(self.parts):
            self.set_length(i, lengths[i])
        return 0

    cdef int set_length(self, Py_ssize_t part, uint64_t nbytes) except -1:
        if nbytes > self.rooms[part]:
            raise ValueError(f"part {part} of {nbytes} bytes does not fit into {self.rooms[part]}")
        self.length[part] = nbytes
        return 0

    def places(self, lengths):
        """Return the memory for parts of these lengths. `write` takes a part that is in its place without a copy."""
        self.set_lengths(lengths)
        return self.contents()

    def write(self, parts, Blocks base, uint64_t version):
        """Write a snapshot to the slot. Afterwards `changes` returns the blocks that differ from the base.

        Parameters
        ----------
        parts : sequence of ndarray or bytes
            The state. Arrays are contiguous, in either order.
        base : Blocks or None
            The snapshot to compare with. It must be in another slot, and not change during the call.
        version : int
            Number of this write, higher than that of all earlier writes of this process for this task.
        """
        self.write_pinned(PinnedBuffers(parts), base, version)

    cdef int write_pinned(self, PinnedBuffers pinned, Blocks base, uint64_t version) except -1:
        """Do the same as `write`, with parts that are pinned already."""
        cdef Py_ssize_t i
        if pinned.count != self.parts:
            raise ValueError(f"{pinned.count} parts for a slot of {self.parts}")
        for i in range(self.parts):
            self.set_length(i, pinned.buffers[i].nbytes)
        self.check_base(base)
        if self.starts[self.parts] - self.starts[0] <= GIL_BYTES:
            self.write_parts(pinned.buffers, base, version)
        else:
            with nogil:
                self.write_parts(pinned.buffers, base, version)
        return 0

    cdef void write_parts(self, Buffer* parts, Blocks base, uint64_t version) noexcept nogil:
        cdef Py_ssize_t i
        for i in range(self.parts):
            self.write_part(i, parts[i].origin, base, version)
        drain_stores()

    cdef int check_base(self, Blocks base) except -1:
        if base is not None and (base is self or base.block != self.block):
            raise ValueError(f"a base in blocks of {base.block} bytes, not of {self.block}, or the slot itself")
        return 0

    cdef void write_part(self, Py_ssize_t part, char* source, Blocks base, uint64_t version) noexcept nogil:
        cdef uint64_t i, n, at, number, length = self.length[part]
        cdef char* target = self.origin + self.starts[part]
        for i in range(blocks_of(length, self.block)):
            at = i * self.block
            n = min(self.block, length - at)
            number = self.firsts[part] + i
            if self.in_base(base, part, i, n) and memcmp(source + at, base.origin + base.starts[part] + at, n) == 0:
                self.keep(base, part, i, n, version)
            else:
                if source == target:
                    self.hashes[number] = hash_bytes(source + at, n)
                else:
                    self.hashes[number] = copy_and_hash(target + at, source + at, n, self.stream)
                self.versions[number] = version
                self.changed[number] = True

    cdef bint in_base(self, Blocks base, Py_ssize_t part, uint64_t i, uint64_t nbytes) noexcept nogil:
        """Return True if the base has a block with this number and size."""
        cdef uint64_t at = i * self.block
        if base is None or part >= base.parts or at >= base.length[part]:
            return False
        return min(self.block, base.length[part] - at) == nbytes

    cdef void keep(self, Blocks base, Py_ssize_t part, uint64_t i, uint64_t nbytes, uint64_t version) noexcept nogil:
        """Copy a block from the base, unless it is the same already (rules 1 and 2)."""
        cdef uint64_t number = self.firsts[part] + i, other = base.firsts[part] + i, at = i * self.block
        self.changed[number] = False
        if base.versions[other] == 0:
            base.versions[other] = version
        if self.versions[number] != base.versions[other]:
            memcpy(self.origin + self.starts[part] + at, base.origin + base.starts[part] + at, nbytes)
            self.hashes[number] = base.hashes[other]
            self.versions[number] = base.versions[other]

    def apply(self, lengths, runs, frames, Blocks base, uint64_t version):
        """Write a snapshot, given as changes of the base, to the slot.

        Parameters
        ----------
        lengths : sequence of int
            Size of each part of the snapshot in bytes.
        runs : sequence of tuple of int
            (part, first block, number of blocks), as `changes` returns them.
        frames : sequence of bytes-like
            The bytes of these blocks, one after the other. The frames may end anywhere in a block.
        base, version
            As for `write`. If `base` is None, the runs must contain all blocks.

        Returns
        -------
        bool
            False if the arguments do not fit together. The content of the slot is then invalid.
        """
        cdef PinnedBuffers pinned = PinnedBuffers(frames)
        cdef uint64_t reached = 0
        self.set_lengths(lengths)
        memset(self.changed, 0, self.firsts[self.parts])
        for part, first, count in runs:
            if not self.mark(part, first, count, &reached):
                return False
        return bool(self.apply_marked(base, pinned.buffers, pinned.count, version))

    cdef bint apply_runs(self, Blocks base, const Run* runs, uint64_t count, Buffer* frames, Py_ssize_t left,
                         uint64_t version) except -1:
        """Do the same as `apply`, with parts of the same sizes as in the base, and frames that are pinned already."""
        cdef Py_ssize_t part
        cdef uint64_t i, reached = 0
        self.check_base(base)
        for part in range(self.parts):
            self.set_length(part, base.length[part])
        memset(self.changed, 0, self.firsts[self.parts])
        for i in range(count):
            if not self.mark(runs[i].part, runs[i].first, runs[i].count, &reached):
                return False
        return self.apply_marked(base, frames, left, version)

    cdef bint mark(self, uint64_t part, uint64_t first, uint64_t count, uint64_t* reached) noexcept:
        """Mark the blocks of a run as changed. Return False if it does not exist, or begins below `reached`."""
        if part >= <uint64_t>self.parts or count == 0:
            return False
        if first >= blocks_of(self.length[part], self.block):
            return False
        if count > blocks_of(self.length[part], self.block) - first or self.firsts[part] + first < reached[0]:
            return False
        reached[0] = self.firsts[part] + first + count
        memset(self.changed + self.firsts[part] + first, 1, count)
        return True

    cdef bint apply_marked(self, Blocks base, Buffer* frames, Py_ssize_t left, uint64_t version) except -1:
        """Copy the blocks that are marked as changed from the frames, and the others from the base."""
        cdef Py_ssize_t part
        cdef Stream stream
        cdef bint good = True
        cdef char* scratch
        self.check_base(base)
        scratch = <char*>malloc(self.block)
        if scratch == NULL:
            raise MemoryError
        stream.buffers, stream.left, stream.at, stream.scratch = frames, left, 0, scratch
        with nogil:
            for part in range(self.parts):
                good = good and self.apply_part(part, &stream, base, version)
            drain_stores()
        free(scratch)
        return good and exhausted(&stream)

    cdef bint apply_part(self, Py_ssize_t part, Stream* stream, Blocks base, uint64_t version) noexcept nogil:
        cdef uint64_t i, n, number, length = self.length[part]
        cdef char* target = self.origin + self.starts[part]
        cdef char* source
        for i in range(blocks_of(length, self.block)):
            n = min(self.block, length - i * self.block)
            number = self.firsts[part] + i
            if not self.changed[number]:
                if not self.in_base(base, part, i, n):
                    return False
                self.keep(base, part, i, n, version)
                continue
            source = pull(stream, n)
            if source == NULL:
                return False
            if source == target + i * self.block:     # it was received in its place
                self.hashes[number] = hash_bytes(source, n)
            else:
                self.hashes[number] = copy_and_hash(target + i * self.block, source, n, self.stream)
            self.versions[number] = version
        return True

    cpdef list changes(self):
        """Return the blocks that the last `write` or `apply` changed, as (part, first block, number of blocks)."""
        cdef Py_ssize_t part
        cdef uint64_t i, first, count
        cdef list runs = []
        for part in range(self.parts):
            first, i, count = self.firsts[part], 0, blocks_of(self.length[part], self.block)
            while i < count:
                if not self.changed[first + i]:
                    i += 1
                    continue
                begin = i
                while i < count and self.changed[first + i]:
                    i += 1
                runs.append((int(part), int(begin), int(i - begin)))
        return runs

    def everything(self):
        """Return all blocks, in the form of `changes`."""
        cdef Py_ssize_t part
        return [(int(part), 0, int(blocks_of(self.length[part], self.block)))
                for part in range(self.parts) if self.length[part]]

    cpdef list frames(self, runs):
        """Return the memory of runs of blocks, as `changes` returns them.

        It stays mapped as long as it is referenced, but another snapshot may be written to it.
        """
        cdef uint64_t part, first, count, start, end
        cdef list frames = []
        memory = memoryview(self.memory)
        for part, first, count in runs:
            if part >= <uint64_t>self.parts or first + count > blocks_of(self.length[part], self.block):
                raise IndexError((part, first, count))
            start = self.starts[part] + first * self.block
            end = self.starts[part] + min((first + count) * self.block, self.length[part])
            frames.append(memory[start:end])
        return frames

    def contents(self):
        """Return the memory of each part, like `frames`."""
        memory = memoryview(self.memory)
        return [memory[self.starts[i]:self.starts[i] + self.length[i]] for i in range(self.parts)]

    cpdef uint64_t checksum(self, uint64_t form) noexcept:
        """Return the checksum of the snapshot, computed from its form, and the lengths and hashes of its parts."""
        cdef Py_ssize_t part
        for part in range(self.parts):
            form = join(form, self.length[part], hash_bytes(
                self.hashes + self.firsts[part], 8 * blocks_of(self.length[part], self.block)))
        return form

    def read(self, uint64_t form, targets=None):
        """Copy the snapshot to `targets`, or only read it, and return the checksum of the bytes that were read.

        Parameters
        ----------
        form : int
            As for `checksum`. If the content is intact, both return the same.
        targets : sequence of ndarray or bytearray, optional
            Writable and contiguous, each of the size of its part. None: copy nothing.
        """
        cdef PinnedBuffers copies = PinnedBuffers([] if targets is None else targets, True)
        cdef Py_ssize_t part
        cdef uint64_t most = 0
        cdef uint64_t* hashes
        for part in range(self.parts):
            most = max(most, blocks_of(self.length[part], self.block))
            if targets is not None and (
                copies.count != self.parts or copies.buffers[part].nbytes != self.length[part]
            ):
                raise ValueError(f"part {part} of {self.length[part]} bytes does not match its target")
        hashes = <uint64_t*>malloc(8 * most + 8)
        if hashes == NULL:
            raise MemoryError
        with nogil:
            for part in range(self.parts):
                self.read_part(part, NULL if targets is None else copies.buffers[part].origin, hashes)
                form = join(form, self.length[part], hash_bytes(hashes, 8 * blocks_of(self.length[part], self.block)))
        free(hashes)
        return int(form)

    cdef void read_part(self, Py_ssize_t part, char* target, uint64_t* hashes) noexcept nogil:
        cdef uint64_t i, at, n, length = self.length[part]
        cdef char* source = self.origin + self.starts[part]
        cdef bint stream = self.stream and <uint64_t>target % STREAM_ALIGNED == 0
        for i in range(blocks_of(length, self.block)):
            at = i * self.block
            n = min(self.block, length - at)
            if target == NULL:
                hashes[i] = hash_bytes(source + at, n)
            else:
                hashes[i] = copy_and_hash(target + at, source + at, n, stream)
        drain_stores()


cdef char* pull(Stream* stream, uint64_t nbytes) noexcept nogil:
    """Return the next `nbytes` bytes, at most a block, contiguously. Return NULL if fewer are left."""
    cdef uint64_t got = 0, n
    cdef char* piece
    while stream.left:
        n = min(nbytes - got, stream.buffers.nbytes - stream.at)
        piece = stream.buffers.origin + stream.at
        stream.at += n
        if n == nbytes:
            return piece
        memcpy(stream.scratch + got, piece, n)
        got += n
        if got == nbytes:
            return stream.scratch
        stream.buffers += 1
        stream.left -= 1
        stream.at = 0
    return NULL


cdef bint exhausted(Stream* stream) noexcept nogil:
    while stream.left and stream.at == stream.buffers.nbytes:
        stream.buffers += 1
        stream.left -= 1
        stream.at = 0
    return stream.left == 0


cdef uint64_t join(uint64_t before, uint64_t length, uint64_t hashes) noexcept nogil:
    cdef uint64_t three[3]
    three[0], three[1], three[2] = before, length, hashes
    return hash_bytes(three, 24)
