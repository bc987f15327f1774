"""The content of a slot, divided into blocks."""

from libc.stdint cimport uint8_t, uint64_t

from taskgraph._native.snapshots.deltahead cimport Run
from taskgraph._native.memory.pinned cimport PinnedBuffers, Buffer

cdef struct Stream:             # the bytes of several frames, read once
    Buffer* buffers
    Py_ssize_t left
    uint64_t at
    char* scratch               # room for a block that extends over several frames


cdef class Blocks:
    cdef PinnedBuffers pinned
    cdef readonly object memory
    cdef char* origin           # of `memory`
    cdef readonly uint64_t block
    cdef readonly Py_ssize_t parts
    cdef uint64_t* rooms        # the start of one allocation, which ends with `changed`
    cdef uint64_t* length        # of each part of the snapshot
    cdef uint64_t* starts       # offset of each part in `memory`, and of the end
    cdef uint64_t* firsts       # number of the first block of each part, and the number of all blocks
    cdef char* numbers          # in shared memory: rooms and lengths
    cdef uint64_t* hashes       # in shared memory
    cdef uint64_t* versions
    cdef uint8_t* changed       # by the last write
    cdef bint stream

    cdef int write_pinned(self, PinnedBuffers pinned, Blocks base, uint64_t version) except -1
    cdef bint apply_runs(self, Blocks base, const Run* runs, uint64_t count, Buffer* frames, Py_ssize_t left,
                         uint64_t version) except -1
    cpdef list changes(self)
    cpdef list frames(self, runs)
    cpdef uint64_t describe(self) noexcept
    cpdef uint64_t checksum(self, uint64_t form) noexcept

    cdef int set_lengths(self, lengths) except -1
    cdef int set_length(self, Py_ssize_t part, uint64_t nbytes) except -1
    cdef int check_base(self, Blocks base) except -1
    cdef void write_parts(self, Buffer* parts, Blocks base, uint64_t version) noexcept nogil
    cdef void write_part(self, Py_ssize_t part, char* source, Blocks base, uint64_t version) noexcept nogil
    cdef bint in_base(self, Blocks base, Py_ssize_t part, uint64_t i, uint64_t nbytes) noexcept nogil
    cdef void keep(self, Blocks base, Py_ssize_t part, uint64_t i, uint64_t nbytes, uint64_t version) noexcept nogil
    cdef bint mark(self, uint64_t part, uint64_t first, uint64_t count, uint64_t* reached) noexcept
    cdef bint apply_marked(self, Blocks base, Buffer* frames, Py_ssize_t left, uint64_t version) except -1
    cdef bint apply_part(self, Py_ssize_t part, Stream* stream, Blocks base, uint64_t version) noexcept nogil
    cdef void read_part(self, Py_ssize_t part, char* target, uint64_t* hashes) noexcept nogil
