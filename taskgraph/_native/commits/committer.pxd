"""The fast path of a commit."""

from libc.stdint cimport int64_t, uint64_t

from taskgraph._native.channels.channel cimport Pump
from taskgraph._native.commits.commit_record cimport CommitRecord
from taskgraph._native.snapshots.slots cimport SlotTable
from taskgraph._native.commits.fast_commit cimport FastCommit, Step

cdef enum Done:
    _NOT_DONE = -1
    _LEFT = 0
    _COMMITTED = 1

cdef struct CommitPoint:        # the layout is that of `taskgraph.core.protocol.inventory`
    int64_t generation
    int64_t safe
    int64_t committed_called
    int64_t end_boundary
    int64_t exit_status

cdef class Committer:
    cdef Pump transport
    cdef SlotTable table
    cdef CommitRecord commit_record
    cdef object queue
    cdef int note_bits
    cdef FastCommit fast        # None: the fast path is off
    cdef list writers           # None: the member takes the snapshots
    cdef dict by_task           # task -> SlotWriter
    cdef object copy
    cdef dict backup_writers    # task -> SlotWriter
    cdef int64_t generation
    cdef int64_t copied         # the newest boundary whose snapshots were sent to all backups; -1: unknown
    cdef readonly int64_t saving_ns, waiting_ns
    cdef int64_t until_ns       # 0: no limit

    cpdef Done commit(self, uint64_t idle, uint64_t balance, int vote=*) except? _NOT_DONE
    cpdef void end(self) noexcept
    cdef Done try_to_commit(self, uint64_t idle, uint64_t balance, int vote) except? _NOT_DONE
    cdef bint save(self, int64_t boundary) except -1
    cdef bint handle_control(self, int source, uint64_t topic, const char* data, size_t size) except -1
    cdef int send_copies(self, int64_t boundary) except -1
    cdef int admit(self) except -1
    cdef bint store_copy(self, int source, list frames) except -1
    cdef bytes store(self, list frames)
    cdef int send_step(self, Step step) except -1
    cdef int record(self) except -1
