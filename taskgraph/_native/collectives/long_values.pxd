"""Move the long values of a collective in pieces."""

from taskgraph._native.collectives.collective cimport Conversation

cdef class LongValues:
    cdef Conversation conversation
    cdef object routes
    cdef dict rounds            # the rounds for the sizes of recent values
    cdef object rounds_for(self, tuple key, make)
    cdef dict wanted(self, id, outline, kind, Py_ssize_t size)
