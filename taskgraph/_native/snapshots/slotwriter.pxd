"""Writes the snapshots of a task whose state consists of the same arrays in every epoch."""

from cpython.ref cimport PyObject
from libc.stdint cimport int64_t, uint64_t

from taskgraph._native.snapshots.blocks cimport Blocks
from taskgraph._native.snapshots.deltahead cimport Fields
from taskgraph._native.memory.pinned cimport PinnedBuffers
from taskgraph._native.snapshots.slots cimport Entry, SlotTable

cdef enum:
    MAX_SLOTS = 8

cdef struct OwnSlot:                    # a slot of this process, and the snapshot in it
    PyObject* blocks                    # owned by `SlotWriter.blocks`
    Entry* entry
    int64_t index
    uint64_t cycle                      # of the last write
    uint64_t version                    # of the write; 0: it was not written by this writer
    uint64_t checksum
    int64_t boundary
    int64_t note

cdef class SlotWriter:
    cdef SlotTable table
    cdef readonly int64_t task
    cdef uint64_t form
    cdef int room
    cdef int num_own
    cdef readonly int64_t generation    # generation of the repeated snapshot; -1: none
    cdef public uint64_t version
    cdef OwnSlot* newest                # NULL: none
    cdef OwnSlot* base                  # the slot that `newest` was compared with; NULL: unknown
    cdef PinnedBuffers state            # None: the state comes from another host
    cdef object guard                   # returns False once `state` no longer is all of the task's state
    cdef list blocks
    cdef list others                    # (slot, cycle) of the snapshots of the task that others have left
    cdef OwnSlot own[MAX_SLOTS]

    cpdef bint write(self, int64_t boundary, int64_t generation, int64_t note) except -1
    cdef bint follows(self, const Fields* head, int64_t generation) noexcept
    cdef bint store(self, const Fields* head, PinnedBuffers message, int64_t generation) except -1
    cpdef list change(self, bytes lead)
    cdef OwnSlot* begin(self, int64_t boundary, int64_t generation) except? NULL
    cdef bint complete(self, OwnSlot* own, int64_t boundary, int64_t note) except -1
