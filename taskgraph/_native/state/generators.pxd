"""Each task's own state of the global random generators."""

from libc.stdint cimport uint64_t

from taskgraph._native.state.references cimport References

cdef class Stream

cdef class Switch:
    cdef readonly list sources
    cdef readonly Stream running    # the stream whose states the generators have
    cdef public Stream idle
    cdef public object lock
    cdef dict python                # the attributes of `random`'s generator, one of which is its spare variate
    cdef int depth                  # the number of calls that are under way

cdef class Stream:
    cdef readonly Switch switch
    cdef readonly list states
    cdef readonly uint64_t calls
    cdef public bint has_moved
    cdef public References references
    cdef object spare
    cdef object __weakref__

    cdef int enter(self) except -1
    cdef int exit(self) except -1
    cdef int install(self) except -1
    cpdef int store(self) except -1

cdef uint64_t current_turn() noexcept
