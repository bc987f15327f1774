"""The header of a snapshot that is sent to another host."""

from libc.stdint cimport int64_t, uint32_t, uint64_t

cdef packed struct Fields:
    char[4] magic
    uint32_t block              # size of a block in bytes
    int64_t task
    int64_t boundary
    uint64_t generation         # generation that wrote the snapshot
    int64_t note
    uint64_t form
    uint64_t checksum           # of the complete snapshot, after the changes have been applied
    uint64_t nbytes             # size of all frames
    uint32_t parts
    uint32_t runs
    uint64_t has_base
    int64_t base_boundary
    uint64_t base_generation
    uint64_t base_checksum

cdef struct Run:                # consecutive changed blocks
    uint64_t part
    uint64_t first
    uint64_t count

cdef bytes make_header(const Fields* fields, const uint64_t* lengths, list runs)
cdef const Fields* intact(const char* header, uint64_t nbytes) noexcept
cdef const uint64_t* lengths_of(const Fields* fields) noexcept
cdef const Run* runs_of(const Fields* fields) noexcept
