"""Several copies of snapshots in one message, so that a rank with many tasks sends one message to each backup.

A copy is a list of frames. A bundle has these frames:

1. An empty one. No copy begins so.
2. The index, as 64-bit integers: for each copy the number of its frames, and then the size of each frame.
3. All frames of up to `PACKED_BYTES`, each at a multiple of 8 bytes.
4. The larger frames, each on its own, because MPI can send them from where they are.
"""

from cpython.bytes cimport PyBytes_AS_STRING, PyBytes_FromStringAndSize
from libc.stdint cimport int64_t
from libc.string cimport memcpy, memset

from taskgraph._native.memory.pinned cimport PinnedBuffers
from taskgraph._native.thresholds cimport FRAMES, PACKED_BYTES, took

cdef enum:
    OWN_FRAMES = 3          # of the bundle itself


cdef inline Py_ssize_t padded(Py_ssize_t nbytes) noexcept:
    return (nbytes + 7) & ~7


def bundled(list copies not None):
    """Return the messages for copies: one, unless they have more large frames than a message can have."""
    cdef list messages = [], frames
    cdef Py_ssize_t first = 0, i, large = 0, more
    if len(copies) == 1:
        return copies
    for i in range(len(copies)):
        frames = copies[i]
        more = 0
        for frame in frames:
            more += len(frame) > PACKED_BYTES
        if i > first and large + more > FRAMES:
            took("several bundles")
            messages.append(bundle(copies[first:i]))
            first, large = i, 0
        large += more
    if copies:
        messages.append(bundle(copies[first:]))
    return messages


cdef list bundle(list copies):
    cdef list frames, small = [], large = []
    cdef Py_ssize_t entries = len(copies), at = 0, nbytes = 0, size, i
    cdef PinnedBuffers pinned
    if len(copies) == 1:
        return copies[0]
    for frames in copies:
        entries += len(frames)
    index = PyBytes_FromStringAndSize(NULL, 8 * entries)
    cdef int64_t* numbers = <int64_t*>PyBytes_AS_STRING(index)
    for frames in copies:
        numbers[at] = len(frames)
        at += 1
        for frame in frames:
            size = numbers[at] = len(frame)
            at += 1
            if size > PACKED_BYTES:
                large.append(frame)
            else:
                small.append(frame)
                nbytes += padded(size)
    packed = PyBytes_FromStringAndSize(NULL, nbytes)
    cdef char* memory = PyBytes_AS_STRING(packed)
    memset(memory, 0, nbytes)
    pinned = PinnedBuffers(small)
    for i in range(pinned.count):
        memcpy(memory, pinned.buffers[i].origin, pinned.buffers[i].nbytes)
        memory += padded(pinned.buffers[i].nbytes)
    return [b"", index, packed, *large]


def unbundled(list frames not None):
    """Return the copies in a message. Raises ValueError if it is a bundle whose index does not fit its frames."""
    cdef list copies = [], copy
    cdef Py_ssize_t entries, at = 0, offset = 0, next_large = OWN_FRAMES, i
    cdef int64_t count, size
    if not frames or len(frames[0]):
        return [frames]
    if len(frames) < OWN_FRAMES:
        raise ValueError(f"a bundle has only {len(frames)} frames")
    index, packed = bytes(frames[1]), memoryview(frames[2])
    cdef const int64_t* numbers = <const int64_t*>PyBytes_AS_STRING(index)
    entries = len(index) // 8
    while at < entries:
        count, copy = numbers[at], []
        if not 0 <= count < entries - at:
            raise ValueError(f"a copy in a bundle has {count} frames")
        for i in range(count):
            size = numbers[at + 1 + i]
            if size > PACKED_BYTES and next_large < len(frames):
                frame, next_large = frames[next_large], next_large + 1
            else:
                frame, offset = packed[offset:offset + size], offset + padded(size)
            if len(frame) != size:
                raise ValueError(f"a frame in a bundle has {len(frame)} bytes, and its index says {size}")
            copy.append(frame)
        copies.append(copy)
        at += 1 + count
    return copies
