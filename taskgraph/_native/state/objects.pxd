from libc.stdint cimport uint64_t


cdef inline uint64_t mixed(uint64_t hash, uint64_t word) noexcept:
    """Add a word to a checksum (the finalizer of SplitMix64). The result is never 0."""
    hash = hash * <uint64_t>0x9E3779B97F4A7C15 + word
    hash = (hash ^ (hash >> 30)) * <uint64_t>0xBF58476D1CE4E5B9
    hash = (hash ^ (hash >> 27)) * <uint64_t>0x94D049BB133111EB
    hash ^= hash >> 31
    return hash if hash else 1


cdef uint64_t of_atom(object value, int depth) except? 0
cdef uint64_t of_text(object text) noexcept
