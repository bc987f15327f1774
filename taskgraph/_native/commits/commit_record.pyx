"""The record of the commits that one rank knows of, and of the end of the job, in shared memory.

The memory outlives the process. Each rank has a line of 128 bytes with room for two records. They are written in turn,
each with a checksum, so a process that is killed during a write leaves the record before. Readers use the newest valid
record.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memcpy

from taskgraph._native.memory.blockhash cimport hash_bytes
from taskgraph._native.memory.pinned cimport PinnedBuffers

cdef enum:
    COMMIT_POINT = 5    # number of fields of `CommitPoint`; generation and status of `Over` follow

LINE = 2 * sizeof(Record)


@cython.final
cdef class CommitRecord:
    """The line of one rank. Only this rank writes it.

    Parameters
    ----------
    memory
        The lines of all ranks of a host, writable. The memory stays exported as long as this object lives.
    index : int
        Index of the rank among the ranks of its host.
    """

    def __cinit__(self, memory, Py_ssize_t index):
        cdef int i
        self.pinned = PinnedBuffers([memory], True)
        if not 0 <= index < <Py_ssize_t>(self.pinned.buffers[0].nbytes // LINE):
            raise IndexError(index)
        self.records = <Record*>self.pinned.buffers[0].origin + 2 * index
        for i in range(FIELDS):
            self.last.fields[i] = -1
        self.last.fields[FIELDS - 1] = 0

    cpdef void record(self, int64_t generation, int64_t safe, int64_t committed_called, int64_t end_boundary,
                      int64_t exit_status) except *:
        """Record a commit point, unless the record is newer."""
        cdef int64_t point[COMMIT_POINT]
        cdef int i
        point[0], point[1], point[2] = generation, safe, committed_called
        point[3], point[4] = end_boundary, exit_status
        for i in range(COMMIT_POINT):
            if point[i] != self.last.fields[i]:
                break
        else:
            return
        if point[i] > self.last.fields[i]:
            memcpy(self.last.fields, point, sizeof(point))
            self.write()

    def mark_over(self, int64_t generation, int64_t status):
        """Record that the job has ended in a generation, with its status."""
        self.last.fields[COMMIT_POINT], self.last.fields[COMMIT_POINT + 1] = generation, status
        self.write()

    cdef void write(self) noexcept:
        self.last.check = hash_bytes(self.last.fields, sizeof(self.last.fields)) | 1    # not 0, as new memory
        self.records[self.turn] = self.last
        self.turn = 1 - self.turn


def read(memory):
    """Return the valid records, each as the fields of `CommitPoint`, then generation and status of `Over`."""
    cdef PinnedBuffers pinned = PinnedBuffers([memory])
    cdef Record record
    cdef uint64_t i
    cdef list valid = []
    for i in range(pinned.buffers[0].nbytes // sizeof(Record)):
        record = (<Record*>pinned.buffers[0].origin)[i]
        if record.check == hash_bytes(record.fields, sizeof(record.fields)) | 1:
            valid.append(tuple([int(field) for field in record.fields]))
    return valid
