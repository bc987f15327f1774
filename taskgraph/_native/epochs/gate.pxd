"""The gate that stops the root at a boundary."""

from libc.stdint cimport int64_t

cdef class Gate:
    cdef public bint is_shut, is_awaited, is_paused, is_guarded
    cdef readonly int64_t begun
    cdef readonly object waiting
    cdef public object plan
    cdef bint is_paced
    cdef int64_t stride
    cdef int64_t checkpoint_every   # 0: a time decides, or there are no checkpoints
    cdef int64_t reserved           # the boundary of `reserve`
    cdef int64_t voted_on           # the newest boundary of `wants`
    cdef int64_t passes             # the boundary of `let_pass`

    cdef bint wants(self, int64_t boundary) noexcept
    cpdef bint may_begin(self, int64_t epoch, int64_t committed=*) except -1
