"""The commits of one rank as long as there are no failures or other events."""

from libc.stdint cimport int64_t, uint8_t, uint64_t

cdef enum:          # values of `taskgraph.core.protocol.messages.Topic`
    CONTRIBUTION = 1
    COMMIT = 2
    ACK = 8

cdef enum:          # values of `taskgraph.core.protocol.snapshot_plan`
    OVERDUE = 2
    LATER = 5
    REMEMBERED = 4

cdef enum Step:
    NOT_HANDLED = -1       # the fast path does not handle this event: the member has to
    HANDLED = 0
    UP = 1              # send `up` to the parent
    DOWN = 2            # the epoch is committed: send `down` to the children

cdef packed struct Contribution:        # the layout is that of `taskgraph.core.protocol.commit`
    int64_t epoch
    uint64_t idle
    uint8_t last
    uint8_t status
    uint64_t balance
    int64_t safe
    int64_t committed_called
    uint8_t vote
    uint8_t length
    uint8_t needs_lockstep

cdef packed struct Commit:
    int64_t epoch
    uint8_t last
    uint8_t status
    int64_t safe
    int64_t committed_called
    uint8_t vote
    uint8_t length
    uint8_t needs_lockstep

cdef struct Child:      # the last contribution of a child in the commit tree
    int rank
    bint here           # it has contributed to the current epoch
    uint64_t idle
    uint64_t balance
    int64_t safe
    int64_t committed_called
    int vote

cdef struct Backup:     # a rank that receives copies of the snapshots of a task
    int64_t task
    int rank
    int64_t acked       # the newest boundary that it has acknowledged
    int64_t acked_then  # the value of `acked` when this rank finished its epoch

cdef packed struct Copy:        # an acknowledgement; the layout is that of `taskgraph.core.protocol.messages`
    int64_t task
    int64_t boundary

cdef class FastCommit:
    cdef int64_t epochs, every, saved, reported_safe, reported_called
    cdef bint has_tasks
    cdef int parent, count, missing, copies, slots
    cdef dict copy_of           # (task, rank) -> index in `backups`
    cdef Child* children
    cdef Backup* backups
    cdef readonly bint is_over
    cdef readonly int64_t committed, safe, committed_called
    cdef readonly int64_t called, called_then, begun
    cdef int64_t length, grid, start, stop_at   # `taskgraph.core.protocol.strides.Strides`
    cdef int64_t next           # the end of the stride that begins at `committed`
    cdef readonly bint has_finished
    cdef readonly uint64_t idle, balance
    cdef readonly int vote
    cdef Contribution up
    cdef Commit down
    cdef Step sent              # the last step with a message
    cdef int64_t boundaries[REMEMBERED]     # those that commits have chosen, the newest first
    cdef int remembered
    cdef readonly int64_t choices

    cdef int64_t after(self, int64_t boundary) noexcept
    cdef void begin(self, int64_t boundary) noexcept
    cdef bint may_finish(self, uint64_t idle, uint64_t balance, int vote) noexcept
    cdef bint follows_commit(self) noexcept
    cdef bint awaits_backups(self) noexcept
    cdef bint is_planned(self) noexcept
    cdef bint is_due(self) noexcept
    cdef bint may_complete(self, uint64_t idle, uint64_t balance, int64_t saved) noexcept
    cdef bint leaves_room(self, int64_t safe) noexcept
    cdef int highest_vote(self, int vote) noexcept
    cdef int64_t own_safe(self, int64_t saved) noexcept
    cdef void reduce(self, uint64_t* idle, uint64_t* balance, int64_t saved, int64_t* safe, int64_t* called) noexcept
    cdef Step finish(self, uint64_t idle, uint64_t balance, int vote) except *
    cdef Step handle(self, int source, uint64_t topic, const char* data, size_t size) except *
    cdef Step handle_acks(self, int source, const char* message, Py_ssize_t count) except *
    cdef Step handle_commit(self, const char* message) except *
    cdef Step handle_contribution(self, int source, const char* message) except *
    cdef Step complete(self) except *
    cdef Step commit(self) noexcept
