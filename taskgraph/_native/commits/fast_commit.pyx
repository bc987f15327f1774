"""The commits of one rank as long as there are no failures or other events. No I/O: see `core.protocol.member`.

It is compiled, because every epoch of every rank uses it. With a lookahead, read *stride* for *epoch*.
"""

cimport cython
from cpython.bytes cimport PyBytes_FromStringAndSize
from libc.stdint cimport int64_t, uint64_t
from libc.stdlib cimport calloc, free

cdef int64_t UNBOUNDED = 1 << 62


@cython.final
cdef class FastCommit:
    """The state of the commits of one rank, from an epoch that it is about to run. `fast_commit.pxd` explains `Step`.

    Parameters
    ----------
    parent : int or None
        The parent in the commit tree; None at the root.
    children : tuple of int
        The children in the commit tree.
    has_tasks : bool
        True if this rank runs tasks.
    epochs : int or None
        Number of epochs of the job.
    every : int or None
        Number of epochs between two snapshots; None: the commits choose.
    slots : int
        The most snapshots of a task that a host keeps.
    committed : int
        All epochs below this one are committed.
    safe, committed_called : int
        The progress of all ranks, as far as this rank knows. The snapshots of boundaries from `safe` on are kept.
    saved : int
        The newest boundary with complete snapshots on this rank.
    backups : tuple of (int, int, int)
        The ranks that receive copies, ascending by task: task, rank, and the newest boundary that the rank has
        acknowledged.
    chosen : tuple of int
        See `taskgraph.core.protocol.snapshot_plan.SnapshotPlan`.
    strides : tuple of int
        See `taskgraph.core.protocol.strides.Strides`.
    called : int or None
        This rank has called ``committed`` for all epochs below; None: below `safe`.

    Attributes
    ----------
    committed, safe, committed_called, called : int
        As above. The caller runs the ``committed`` callbacks up to `called` whenever `begun` has changed.
    called_then : int
        The value of `called` when this rank last finished an epoch.
    begun : int
        The boundary at which the newest epoch of this rank has begun. With a lookahead it may be above `committed`.
    has_finished : bool
        True if this rank has finished the epoch that begins at `committed`.
    idle, balance, vote : int
        See `taskgraph.core.protocol.commit.Contribution`, for the last epoch that this rank finished.
    choices : int
        How many boundaries the commits of this object have chosen.
    reported_watermarks : tuple of int
        The progress (safe, committed_called) that this rank last reported for its subtree; -1 before.
    message : bytes
        The message to send.
    is_over : bool
        True after `stop`: the member owns the state now.
    """

    def __cinit__(self, parent, tuple children not None, bint has_tasks, epochs, every, int slots,
                  int64_t committed, int64_t safe, int64_t committed_called, int64_t saved,
                  tuple backups not None, tuple chosen not None=(), strides=(1, 0, 0, 0), called=None):
        cdef int i
        self.parent = -1 if parent is None else parent
        self.count = self.missing = <int>len(children)
        self.copies = <int>len(backups)
        self.children = <Child*>calloc(self.count + 1, sizeof(Child))
        self.backups = <Backup*>calloc(self.copies + 1, sizeof(Backup))
        if self.children == NULL or self.backups == NULL:
            raise MemoryError
        for i in range(self.copies):
            self.backups[i].task, self.backups[i].rank, self.backups[i].acked = backups[i]
            self.backups[i].acked_then = self.backups[i].acked
        self.copy_of = {(task, rank): i for i, (task, rank, _) in enumerate(backups)}
        for i in range(self.count):
            self.children[i].rank = children[i]
        self.has_tasks = has_tasks
        self.epochs = -1 if epochs is None else epochs
        self.every = every or 0
        self.remembered = min(<int>len(chosen), <int>REMEMBERED)
        for i in range(self.remembered):
            self.boundaries[i] = chosen[len(chosen) - 1 - i]
        self.slots = slots
        self.length, self.grid, self.start, self.stop_at = strides
        self.committed = self.begun = committed
        self.next = self.after(committed)
        self.called = safe if called is None else called
        self.safe, self.saved = safe, saved
        self.committed_called = committed_called
        self.reported_safe = self.reported_called = -1

    def __dealloc__(self):
        free(self.children)
        free(self.backups)

    @property
    def message(self):
        if self.sent == UP:
            return PyBytes_FromStringAndSize(<char*>&self.up, sizeof(self.up))
        return PyBytes_FromStringAndSize(<char*>&self.down, sizeof(self.down) if self.sent == DOWN else 0)

    @property
    def reported_watermarks(self):
        return self.reported_safe, self.reported_called

    @property
    def reached(self):
        """The newest boundary that this rank has reached."""
        return self.next if self.has_finished else self.committed

    @property
    def chosen(self):
        """The newest boundaries that commits have chosen, ascending."""
        return tuple([int(self.boundaries[i]) for i in reversed(range(self.remembered))])

    @property
    def saves_next(self):
        """True if the boundary at the end of the current epoch has a snapshot."""
        return self.is_planned()

    def stop(self):
        """Handle no more events: the member has taken over the state."""
        self.is_over = True

    def finished(self, uint64_t idle, uint64_t balance, int vote=LATER):
        """Handle the end of the epoch on this rank. If a snapshot was due, it must be complete. Return a `Step`."""
        return int(self.finish(idle, balance, vote))

    def received(self, int source, uint64_t topic, bytes data not None):
        """Handle a control message. Return a `Step`."""
        return int(self.handle(source, topic, data, len(data)))

    @property
    def contributions(self):
        """The contributions of children to the current epoch: (idle, balance, safe, committed_called, vote) by rank."""
        cdef int i
        return {self.children[i].rank: (self.children[i].idle, self.children[i].balance, self.children[i].safe,
                                        self.children[i].committed_called, self.children[i].vote)
                for i in range(self.count) if self.children[i].here}

    @property
    def child_watermarks(self):
        """The last reported progress of each child: (safe, committed_called) by rank."""
        cdef int i
        return {self.children[i].rank: (self.children[i].safe, self.children[i].committed_called)
                for i in range(self.count)}

    @property
    def is_behind(self):
        """True if a backup has not acknowledged the newest snapshot yet."""
        return self.awaits_backups()

    @property
    def acked(self):
        """The acknowledged boundaries: (task, rank, boundary when this rank finished its epoch, boundary now)."""
        return [(int(self.backups[i].task), int(self.backups[i].rank),
                 int(self.backups[i].acked_then if self.has_finished else self.backups[i].acked),
                 int(self.backups[i].acked))
                for i in range(self.copies)]

    cdef int64_t after(self, int64_t boundary) noexcept:
        """Do the same as `Strides.after`."""
        cdef int64_t end
        if not self.start <= boundary < self.stop_at:
            return boundary + 1
        end = min((boundary // self.length + 1) * self.length, self.stop_at)
        return min(end, (boundary // self.grid + 1) * self.grid) if self.grid else end

    cdef void begin(self, int64_t boundary) noexcept:
        """Let this rank begin its next epoch, unless it already has. The ``committed`` callbacks run first."""
        if self.begun < boundary:
            self.begun, self.called = boundary, self.safe

    cdef bint may_finish(self, uint64_t idle, uint64_t balance, int vote) noexcept:
        """Return True if `finish` can handle the end of the epoch."""
        if self.is_over or self.has_finished or self.next == self.epochs or vote == OVERDUE:
            return False
        if self.called < self.safe and self.next >= self.stop_at:
            return False    # back in lockstep, the member runs the pending callbacks before it waits
        return self.missing > 0 or self.may_complete(idle, balance, self.next if self.is_due() else self.saved)

    cdef bint follows_commit(self) noexcept:
        """Return True if all epochs before the newest one of this rank are committed (`strides.may_finish`)."""
        return self.committed >= self.begun

    cdef bint awaits_backups(self) noexcept:
        return self.own_safe(self.saved) < self.saved

    cdef bint is_planned(self) noexcept:
        """Return True if the boundary at the end of the epoch has a snapshot."""
        if self.every:
            return self.next % self.every == 0
        return self.remembered and self.boundaries[0] == self.next

    cdef bint is_due(self) noexcept:
        """Return True if this rank takes a snapshot at the end of the epoch."""
        return self.has_tasks and self.is_planned()

    cdef bint may_complete(self, uint64_t idle, uint64_t balance, int64_t saved) noexcept:
        """Return True if this rank, whose newest snapshot is `saved`, can complete the epoch for its subtree."""
        cdef int64_t safe, called
        if self.parent >= 0:
            return True
        self.reduce(&idle, &balance, saved, &safe, &called)
        return not idle and balance == 0 and self.leaves_room(safe)

    cdef bint leaves_room(self, int64_t safe) noexcept:
        """Return True if every rank has a free slot after the commit of this epoch with this safe boundary."""
        safe = max(safe, self.safe)
        if self.every:
            return self.next - safe < (self.slots - 1) * self.every
        return self.remembered < self.slots - 1 or self.boundaries[self.slots - 2] <= safe

    cdef int highest_vote(self, int vote) noexcept:
        """Combine the vote of this rank with those of its children."""
        cdef int i
        for i in range(self.count):
            vote = max(vote, self.children[i].vote)
        return vote

    cdef int64_t own_safe(self, int64_t saved) noexcept:
        """Return the newest boundary whose snapshots this host and all backups have. This host has that of `saved`."""
        cdef int i
        for i in range(self.copies):
            saved = min(saved, self.backups[i].acked)
        return saved

    cdef void reduce(self, uint64_t* idle, uint64_t* balance, int64_t saved, int64_t* safe, int64_t* called) noexcept:
        """Combine the progress of this rank with that of its children."""
        cdef int i
        safe[0], called[0] = (self.own_safe(saved), self.called) if self.has_tasks else (UNBOUNDED, UNBOUNDED)
        for i in range(self.count):
            idle[0] &= self.children[i].idle
            balance[0] += self.children[i].balance
            safe[0] = min(safe[0], self.children[i].safe)
            called[0] = min(called[0], self.children[i].committed_called)

    cdef Step finish(self, uint64_t idle, uint64_t balance, int vote) except *:
        cdef int i
        cdef int64_t reached = self.next
        cdef Step step
        if not self.may_finish(idle, balance, vote):
            return NOT_HANDLED
        if self.is_due():
            self.saved = reached
        self.called_then = self.called
        self.idle, self.balance, self.vote, self.has_finished = idle, balance, vote, True
        for i in range(self.copies):
            self.backups[i].acked_then = self.backups[i].acked
        step = HANDLED if self.missing else self.complete()
        if self.start <= reached < self.stop_at:
            self.begin(reached)
        return step

    cdef Step handle(self, int source, uint64_t topic, const char* data, size_t size) except *:
        if self.is_over:
            return NOT_HANDLED
        if topic == COMMIT and self.has_finished and source == self.parent and size == sizeof(Commit):
            return self.handle_commit(data)
        if topic == CONTRIBUTION and size == sizeof(Contribution):
            return self.handle_contribution(source, data)
        if topic == ACK and size % sizeof(Copy) == 0:
            return self.handle_acks(source, data, size // sizeof(Copy))
        return NOT_HANDLED

    cdef Step handle_acks(self, int source, const char* message, Py_ssize_t count) except *:
        cdef const Copy* acks = <const Copy*>message
        cdef Py_ssize_t i
        for i in range(count):
            at = self.copy_of.get((acks[i].task, source))
            if at is None:
                return NOT_HANDLED
            self.backups[<int>at].acked = max(self.backups[<int>at].acked, acks[i].boundary)
        return HANDLED

    cdef Step handle_commit(self, const char* message) except *:
        cdef const Commit* given = <const Commit*>message
        if given.last or given.needs_lockstep or given.vote == OVERDUE or given.epoch != self.committed:
            return NOT_HANDLED
        if not self.leaves_room(given.safe):
            return NOT_HANDLED
        self.down = given[0]
        return self.commit()

    cdef Step handle_contribution(self, int source, const char* message) except *:
        cdef const Contribution* given = <const Contribution*>message
        cdef int i
        cdef Child before
        if given.last or given.needs_lockstep or given.vote == OVERDUE or given.epoch != self.committed:
            return NOT_HANDLED
        if given.epoch + given.length != self.next:     # the job ends within the stride
            return NOT_HANDLED
        for i in range(self.count):
            if self.children[i].rank == source and not self.children[i].here:
                break
        else:
            return NOT_HANDLED
        before = self.children[i]
        self.children[i].here, self.children[i].idle = True, given.idle
        self.children[i].balance, self.children[i].vote = given.balance, given.vote
        self.children[i].safe, self.children[i].committed_called = given.safe, given.committed_called
        self.missing -= 1
        if self.missing or not self.has_finished:
            return HANDLED
        if not self.may_complete(self.idle, self.balance, self.saved):
            self.children[i] = before
            self.missing += 1
            return NOT_HANDLED
        return self.complete()

    cdef Step complete(self) except *:
        """Send the contribution of the subtree to the parent, or, at the root, commit the epoch."""
        cdef Contribution* up = &self.up
        cdef Commit* down = &self.down
        cdef uint64_t idle = self.idle
        cdef uint64_t balance = self.balance
        cdef int64_t safe, called
        cdef int vote = self.highest_vote(self.vote)
        self.reduce(&idle, &balance, self.saved, &safe, &called)
        if self.parent >= 0:
            up.epoch, up.idle, up.last, up.status, up.balance = self.committed, idle, 0, 0, balance
            up.safe, up.committed_called, up.vote = safe, called, vote
            up.length, up.needs_lockstep = self.next - self.committed, 0
            self.reported_safe, self.reported_called = safe, called
            self.sent = UP
            return UP
        down.epoch, down.last, down.status = self.committed, 0, 0
        down.safe, down.committed_called, down.vote = safe, called, vote
        down.length, down.needs_lockstep = self.next - self.committed, 0
        return self.commit()

    cdef Step commit(self) noexcept:
        """Go on to the next epoch, after the commit in `down`."""
        cdef int i
        self.committed, self.next = self.next, self.after(self.next)
        if not self.every and self.down.vote % 2 == 0:  # see `Vote`
            for i in range(REMEMBERED - 1, 0, -1):
                self.boundaries[i] = self.boundaries[i - 1]
            self.boundaries[0] = self.next
            self.remembered = min(self.remembered + 1, <int>REMEMBERED)
            self.choices += 1
        for i in range(self.count):
            self.children[i].here = False
        self.missing = self.count
        self.has_finished = False
        self.safe = max(self.safe, self.down.safe)
        self.committed_called = max(self.committed_called, self.down.committed_called)
        self.sent = DOWN
        self.begin(self.committed)
        return DOWN
