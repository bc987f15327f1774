"""The fast path of a commit, in one call: write snapshots, send copies and the contribution, wait for the commit.

It has the same effect as the worker, which executes the actions of `taskgraph.core.protocol.member` one by one.
`FastCommit` decides what is sent.

Rule 1: the floor of the host is checked before each step, as before every action
(`taskgraph.core.protocol.messages.may_act`).
Rule 2: a message that the fast path does not handle goes to the member, which takes over from the state of
`FastCommit`. The member assumes that every step in that state has been carried out, so none is left half done here.
"""

cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport int64_t, uint64_t

from taskgraph._native.channels.channel cimport Pump
from taskgraph._native.clock cimport now_ns
from taskgraph._native.commits.commit_record cimport CommitRecord
from taskgraph._native.snapshots.deltahead cimport Fields, intact
from taskgraph._native.memory.pinned cimport PinnedBuffers
from taskgraph._native.snapshots.slots cimport SlotTable
from taskgraph._native.snapshots.slotwriter cimport SlotWriter
from taskgraph._native.commits.fast_commit cimport (
    ACK, COMMIT, CONTRIBUTION, DOWN, HANDLED, LATER, NOT_HANDLED, UP, Copy, FastCommit, Step,
)

from taskgraph import trace
from taskgraph._native.snapshots.bundles import bundled
from taskgraph.errors import EpochAborted

COMMITTED, LEFT, NOT_DONE = _COMMITTED, _LEFT, _NOT_DONE

cdef dict tracing = vars(trace)


cdef inline int reached(str point) except -1:
    """Do the same as `trace.reached`. Looking up ``trace.hook`` would take longer than most steps of a commit."""
    hook = tracing["hook"]
    if hook is not None:
        hook(point, None)
    return 0


@cython.final
cdef class Committer:
    """Commits the epochs of one rank. For use by the thread of its transport.

    Parameters
    ----------
    transport
        Gives control messages to `handle_control` and copies to `store_copy` first. None in a job of one rank.
    table, line
        The slots of the host, and the commit record of this rank. None: the job takes no snapshots.
    queue
        Messages for the member. They may arrive while `commit` waits.
    note_bits : int
        The note of a snapshot has the first epoch for which ``committed`` was not called, shifted by this many bits.

    Attributes
    ----------
    saving_ns : int
        How long it has taken to write snapshots and to send their copies.
    waiting_ns : int
        How long `commit` has waited for other ranks.
    """

    def __init__(self, Pump transport, SlotTable table, CommitRecord line, queue, int note_bits):
        self.transport, self.table, self.commit_record, self.queue = transport, table, line, queue
        self.note_bits = note_bits

    def begin(self, FastCommit fast not None, int64_t generation, list writers, copy,
              dict backup_writers not None):
        """Start the fast path with this state.

        Parameters
        ----------
        generation : int
            The current generation.
        writers : list of SlotWriter, or None
            One for each task that this rank runs, ascending, after `SlotWriter.repeat`. Empty without snapshots.
            None: only epochs without a snapshot are committed here.
        copy : callable or None
            Called with a boundary to send its snapshots to the backups in full. None: there are no backups.
        backup_writers : dict
            The SlotWriter of each task that this rank is a backup of.
        """
        self.fast, self.generation, self.writers, self.copy = fast, generation, writers, copy
        self.backup_writers, self.copied = backup_writers, -1
        self.by_task = {writer.task: writer for writer in writers or ()}

    cpdef Done commit(self, uint64_t idle, uint64_t balance, int vote=LATER) except? _NOT_DONE:
        """Finish an epoch, and wait until all ranks have finished it, unless this rank may run ahead.

        Parameters
        ----------
        idle, balance, vote : int
            See `taskgraph.core.protocol.commit.Contribution`.

        Returns
        -------
        int
            COMMITTED: the next epoch may begin. Otherwise the fast path is off until `begin`. LEFT: a message
            for the member has arrived, and the member continues from the current state. NOT_DONE: the caller must
            report to the member that the epoch is finished; snapshots may have been written already.

        Raises
        ------
        EpochAborted
            The generation is over.
        """
        cdef Done done = self.try_to_commit(idle, balance, vote)
        if done != _COMMITTED:
            self.end()              # otherwise later messages would not reach the member
        return done

    def limit(self, double seconds):
        """Leave the epochs that end after so many seconds to the member, until the next call."""
        self.until_ns = now_ns() + <int64_t>(1e9 * seconds)

    cpdef void end(self) noexcept:
        """Turn the fast path off until `begin`."""
        self.fast, self.writers, self.by_task, self.copy, self.backup_writers = None, None, None, None, None

    cdef Done try_to_commit(self, uint64_t idle, uint64_t balance, int vote) except? _NOT_DONE:
        cdef FastCommit fast = self.fast
        cdef int64_t boundary, start
        if fast is None or not fast.may_finish(idle, balance, vote) or (self.until_ns and now_ns() >= self.until_ns):
            return _NOT_DONE
        boundary = fast.next

        # The snapshot comes before the contribution, which can then report it. Without backups, the commit of this
        # epoch thus already makes the boundary safe. If `save` gives up halfway, `fast` is unchanged and the member
        # takes the snapshots that are missing.
        if fast.is_due() and not self.save(boundary):
            return _NOT_DONE
        self.send_step(fast.finish(idle, balance, vote))
        if fast.begun < boundary:
            start = now_ns()
            while fast.begun < boundary:
                # A queued message has to reach the member before we receive more. `handle_control` would handle the
                # next message at once, and so out of order.
                if self.queue or fast.is_over:
                    return _LEFT
                self.transport.pump()
            self.waiting_ns += now_ns() - start

        # A rank that runs ahead gets here before the commit. `handle_control` records that when it arrives.
        if fast.committed == boundary:
            self.record()
        else:
            self.admit()
        return _COMMITTED

    cdef bint save(self, int64_t boundary) except -1:
        """Write the snapshots of a boundary, and send their copies. Return False if the member has to do that."""
        cdef SlotWriter writer
        cdef int64_t start = now_ns()
        if self.writers is None:
            return False
        for writer in self.writers:
            if not writer.write(boundary, self.generation, self.fast.called << self.note_bits):
                return False
        reached("snapshot.complete")
        if self.copy is not None:
            self.send_copies(boundary)
        self.saving_ns += now_ns() - start
        return True

    cdef int send_copies(self, int64_t boundary) except -1:
        """Send the new snapshots, as changes of the previous ones if these were sent to all backups."""
        cdef FastCommit fast = self.fast
        cdef SlotWriter writer
        cdef CommitPoint point
        cdef int i
        cdef bytes lead
        cdef dict copies = {}

        # A backup can apply a change only to the snapshot that it was computed from. Right after `begin` we do not know
        # what the backups have. The member does, so it sends the first copies, and any with another base.
        for writer in self.writers:
            if self.copied < 0 or writer.base == NULL or writer.base.boundary != self.copied:
                self.copy(boundary)
                self.copied = boundary
                return 0

        # Each copy carries the newest commit. It may reach the backup before the commit itself, which takes the longer
        # way down the tree, and the backup may need that commit to free a slot for the copy.
        point.generation, point.safe = self.generation, fast.safe
        point.committed_called = min(fast.committed_called, fast.safe)
        point.end_boundary = point.exit_status = -1
        lead = PyBytes_FromStringAndSize(<char*>&point, sizeof(point))
        for i in range(fast.copies):
            writer = self.by_task[fast.backups[i].task]
            reached("replicate.begin")
            copies.setdefault(fast.backups[i].rank, []).append(writer.change(lead))
        for rank, changes in copies.items():
            for frames in bundled(changes):
                self.admit()
                self.transport.send_copy(rank, frames)
                reached("replicate.sent")
        self.copied = boundary
        return 0

    cdef int admit(self) except -1:
        """Raise EpochAborted if the generation is over."""
        if self.table is not None and not self.table.admits(self.generation):
            raise EpochAborted
        return 0

    cdef bint store_copy(self, int source, list frames) except -1:
        """Store a received copy and acknowledge it. Return False if the worker has to handle the message."""
        cdef bytes ack = self.store(frames)
        if ack is not None:
            self.admit()
            self.transport.send_control(source, ACK, 0, ack)
        return ack is not None

    def receive_copies(self, int source, list copies not None):
        """Store the copies of a bundle, up to one that the member has to handle. Return how many are stored."""
        cdef list acks = []
        for frames in copies:
            ack = self.store(frames)
            if ack is None:
                break
            acks.append(ack)
        if acks:
            self.admit()
            self.transport.send_control(source, ACK, 0, b"".join(acks))
        return len(acks)

    cdef bytes store(self, list frames):
        """Store a received copy. Return its acknowledgement, or None if it was not stored."""
        cdef FastCommit fast = self.fast
        cdef SlotWriter writer
        cdef PinnedBuffers message
        cdef const Fields* head
        cdef Copy copy

        # Returning None is always safe: the worker then handles the copy in the general way. It has to if messages are
        # queued, because one of them may be the copy that this one is a change of.
        if fast is None or fast.is_over or not self.backup_writers or self.queue:
            return None
        message = PinnedBuffers(frames)
        if message.count == 0 or message.buffers.nbytes < sizeof(CommitPoint):      # such as the mark of a bundle
            return None
        head = intact(message.buffers.origin + sizeof(CommitPoint), message.buffers.nbytes - sizeof(CommitPoint))
        if head == NULL:
            return None
        if (<const CommitPoint*>message.buffers.origin).safe > fast.safe:
            return None     # it brings a newer commit, which the member has to record first
        writer = self.backup_writers.get(head.task)
        if writer is None or not writer.follows(head, self.generation):
            return None

        self.admit()
        reached("replicate.arrived")
        if not writer.store(head, message, self.generation):
            return None
        reached("replicate.stored")
        copy.task, copy.boundary = head.task, head.boundary
        return PyBytes_FromStringAndSize(<char*>&copy, sizeof(copy))

    def receive(self, int source, uint64_t topic, bytes data not None):
        """Do the same as `handle_control`, for a transport written in Python."""
        return self.handle_control(source, topic, data, len(data))

    def receive_copy(self, int source, list frames not None):
        """Do the same as `store_copy`, for a transport written in Python."""
        return self.store_copy(source, frames)

    cdef bint handle_control(self, int source, uint64_t topic, const char* data, size_t size) except -1:
        """Handle a control message. Return False if the member has to handle it."""
        cdef Step step
        cdef bint is_ahead
        if self.fast is None:
            return False
        is_ahead = self.fast.begun > self.fast.committed
        step = self.fast.handle(source, topic, data, size)
        if step == NOT_HANDLED:
            return False
        self.send_step(step)
        if step == DOWN and is_ahead:       # otherwise `commit` waits for this one, and records it
            self.record()
        return True

    cdef int send_step(self, Step step) except -1:
        """Send the messages that result from a step."""
        cdef FastCommit fast = self.fast
        cdef int i
        if step == HANDLED:
            return 0
        self.admit()
        if step == UP:
            self.transport.send_bytes(fast.parent, CONTRIBUTION, 0, <char*>&fast.up, sizeof(fast.up))
        else:
            for i in range(fast.count):
                self.transport.send_bytes(fast.children[i].rank, COMMIT, 0, <char*>&fast.down, sizeof(fast.down))
        if step == UP or fast.count:
            reached("commit.sent")
        return 0

    cdef int record(self) except -1:
        """Record the commit, and free the snapshots below the safe boundary."""
        cdef FastCommit fast = self.fast
        self.admit()
        reached("commit.received")
        if self.table is not None:
            # The record comes first. A recovery learns from it which boundary is safe, and if this process were killed
            # between the two steps in the other order, the record would name a boundary whose snapshots are gone.
            self.commit_record.record(self.generation, fast.safe, min(fast.committed_called, fast.safe), -1, -1)
            self.table.free_below(fast.safe, self.generation)
        reached("commit.recorded")

        # User code runs next. If the generation ended during this commit, stop now and not after another epoch.
        return self.admit()
