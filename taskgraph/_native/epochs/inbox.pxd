"""The messages that a rank has received for its member."""

cdef class Inbox:
    cdef readonly object execute, queue
    cdef public object release_copies
    cdef public bint is_computing, is_committing
