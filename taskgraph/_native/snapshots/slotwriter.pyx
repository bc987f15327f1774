"""Writes the snapshots of a task whose state consists of the same arrays in every epoch.

This is the usual case, so one compiled call does everything: begin a slot, fill it, and mark it as complete. A primary
fills the slot from its arrays, a backup with the data that it has received. The caller handles all other cases.

A rank may have many thousand tasks, whose data does not fit into the caches. So what a write needs lies close together.
"""

cimport cython
from libc.stdint cimport int64_t, uint64_t
from libc.string cimport memcmp

from taskgraph._native.snapshots.deltahead cimport Fields, lengths_of, make_header, runs_of
from taskgraph._native.memory.pinned cimport PinnedBuffers
from taskgraph._native.snapshots.slots cimport SlotTable, Snapshot
from taskgraph._native.snapshots.slotword cimport _FREE, _REFUSED, _WHOLE, load, state_of
from taskgraph._native.thresholds cimport RUNS, took

from taskgraph import trace


@cython.final
cdef class SlotWriter:
    """Writes the snapshots of one task. For use by one thread.

    Parameters
    ----------
    table
        The slots of the host.
    task, form : int
        The task, and the digest of the form of its protected state.
    room : int
        Maximum number of complete snapshots of the task on the host.

    Attributes
    ----------
    version : int
        Number of the last write by this process for this task (`Blocks`).
    generation : int
        Generation of the snapshot that is repeated; -1: none.
    """

    def __cinit__(self, SlotTable table not None, int64_t task, uint64_t form, int room):
        self.table, self.task, self.form, self.room = table, task, form, room
        self.generation = -1

    def repeat(self, generation, arrays, slots, int newest, uint64_t cycle, boundary, checksum, guard=None):
        """Set the snapshot that `write` repeats. The caller has just written it.

        Parameters
        ----------
        generation : int
            The generation that wrote it.
        arrays : sequence of ndarray or bytes, or None
            The state. The arrays are pinned until the next call of `repeat` or `forget`; `write` notices if one was
            resized. None: the snapshot came from another host, and so will the next ones.
        slots : sequence of (int, Blocks)
            The slots of this process for this task, each large enough for the snapshot.
        newest, cycle, boundary, checksum : int
            Index of the slot with the snapshot, its cycle, and the boundary and checksum of the snapshot.
        guard : callable, optional
            Returns False if the state is no longer what `arrays` hold.
        """
        cdef OwnSlot* own
        cdef Blocks blocks
        self.forget()
        self.state = None if arrays is None else PinnedBuffers(arrays)
        self.blocks = [blocks for _, blocks in slots][:MAX_SLOTS]
        for index, blocks in slots[:MAX_SLOTS]:
            own = &self.own[self.num_own]
            self.num_own += 1
            own.blocks, own.index, own.entry = <PyObject*>blocks, index, self.table.at(index)
            own.version, own.boundary = 0, own.entry.snapshot.boundary
            if index == newest:
                own.cycle, own.boundary, own.checksum = cycle, boundary, checksum
                self.newest = own
        own_slots = {index for index, _ in slots}
        self.others = [one[6:8] for one in self.table.whole(self.task) if one[6] not in own_slots]
        self.generation, self.guard = generation, guard

    def written(self):
        """Return (index, boundary, note, checksum, cycle) of each slot written since `repeat`, the oldest first."""
        cdef int i
        found = sorted([(self.own[i].version, i) for i in range(self.num_own) if self.own[i].version])
        return [(int(self.own[i].index), int(self.own[i].boundary), int(self.own[i].note), int(self.own[i].checksum),
                 int(self.own[i].cycle)) for _, i in found]

    def forget(self):
        """Stop repeating. Call this before another snapshot is written to one of these slots."""
        self.generation, self.num_own = -1, 0
        self.newest = self.base = NULL
        self.blocks, self.state, self.guard = None, None, None

    cpdef bint write(self, int64_t boundary, int64_t generation, int64_t note) except -1:
        """Write the current state to a slot, as the snapshot of a boundary with a note.

        Returns
        -------
        bool
            False if nothing was written. The caller then uses the general path, which reports the reason.
        """
        cdef OwnSlot* own
        if self.state is None or not self.state.is_still() or (self.guard is not None and not self.guard()):
            return False
        own = self.begin(boundary, generation)
        if own == NULL:
            return False
        try:
            (<Blocks>own.blocks).write_pinned(self.state, <Blocks>self.newest.blocks, self.version)
            if trace.hook is not None:
                trace.hook("snapshot.middle", None)
            own.checksum = (<Blocks>own.blocks).checksum(self.form)
            return self.complete(own, boundary, note)
        except BaseException:
            self.table.cancel(own.index, own.cycle)
            raise

    cdef bint follows(self, const Fields* head, int64_t generation) noexcept:
        """Return True if a header describes a change of the newest snapshot, and is otherwise the same."""
        cdef OwnSlot* base = self.newest
        cdef Blocks blocks
        if base == NULL or self.state is not None or generation != self.generation:
            return False
        blocks = <Blocks>base.blocks
        return (head.has_base and head.base_boundary == base.boundary and head.base_checksum == base.checksum
                and <int64_t>head.base_generation == generation and <int64_t>head.generation == generation
                and head.form == self.form and head.block == blocks.block and head.parts == blocks.parts
                and memcmp(lengths_of(head), blocks.length, 8 * blocks.parts) == 0)

    cdef bint store(self, const Fields* head, PinnedBuffers message, int64_t generation) except -1:
        """Write a received snapshot to a slot. `follows` must be true for its header. The first frame has no data.

        Returns
        -------
        bool
            False if nothing was written. The caller then uses the general path, which reports the reason.
        """
        cdef OwnSlot* own = self.begin(head.boundary, generation)
        cdef bint good
        if own == NULL:
            return False
        try:
            good = (<Blocks>own.blocks).apply_runs(<Blocks>self.newest.blocks, runs_of(head), head.runs,
                                                   message.buffers + 1, message.count - 1, self.version)
            if trace.hook is not None:
                trace.hook("replicate.filled", None)
            own.checksum = (<Blocks>own.blocks).checksum(self.form)
            if good and own.checksum == head.checksum:
                return self.complete(own, head.boundary, head.note)
        except BaseException:
            self.table.cancel(own.index, own.cycle)
            raise
        self.table.cancel(own.index, own.cycle)
        return False

    cpdef list change(self, bytes lead):
        """Return the frames of a message with the last snapshot, for a rank that has the one before.

        The first frame is the header. The others refer to the memory of the slot. If the slot is overwritten before
        they are sent, the receiver detects a wrong checksum.

        Parameters
        ----------
        lead
            Bytes to put before the header.

        Raises
        ------
        ValueError
            Nothing was written since `repeat`, or `forget` was called.
        """
        cdef OwnSlot* own = self.newest
        cdef Blocks blocks
        cdef Fields head
        cdef list runs, frames
        if self.base == NULL:
            raise ValueError(f"task {self.task} has no incremental snapshot")
        blocks = <Blocks>own.blocks
        runs = blocks.changes()
        head.task, head.boundary, head.generation, head.note = self.task, own.boundary, self.generation, own.note
        head.form, head.checksum, head.block, head.nbytes = self.form, own.checksum, blocks.block, 0
        head.parts, head.has_base = blocks.parts, True
        head.base_boundary, head.base_generation = self.base.boundary, self.generation
        head.base_checksum = self.base.checksum
        frames = blocks.frames(runs)
        for frame in frames:
            head.nbytes += <uint64_t>len(frame)
        if len(frames) > RUNS:
            took("joined runs")
            frames = [b"".join(frames)]
        return [lead + make_header(&head, blocks.length, runs), *frames]

    cdef OwnSlot* begin(self, int64_t boundary, int64_t generation) except? NULL:
        """Begin a slot for the next snapshot. Return NULL if no slot is free, or the newest one was freed."""
        cdef OwnSlot* own
        cdef OwnSlot* free = NULL
        cdef int64_t cycle
        cdef uint64_t state
        cdef int i, count = 0
        if generation != self.generation or generation < 0 or self.newest == NULL:
            return NULL
        if not self.table.is_whole(self.newest.index, self.newest.cycle):
            return NULL
        for i in range(self.num_own):
            own = &self.own[i]
            state = state_of(load(&own.entry.word))
            if state == _WHOLE:
                count += 1
                if own.boundary == boundary:
                    return NULL
            elif free == NULL and (state == _FREE or state == _REFUSED):
                free = own
        for index, at in self.others:
            count += self.table.is_whole(index, at)
        if free == NULL or count >= self.room:
            return NULL
        cycle = self.table.begin(free.index, generation)
        if cycle < 0:
            return NULL
        free.cycle, free.version = cycle, 0
        self.version += 1
        return free

    cdef bint complete(self, OwnSlot* own, int64_t boundary, int64_t note) except -1:
        """Mark a filled slot as complete. Return False if that is not possible."""
        cdef OwnSlot* base = self.newest
        cdef Blocks blocks = <Blocks>own.blocks
        cdef Snapshot snapshot
        if self.table.is_whole(base.index, base.cycle):     # otherwise it was freed during the comparison
            snapshot.boundary, snapshot.generation, snapshot.note = boundary, self.generation, note
            snapshot.form, snapshot.checksum = self.form, own.checksum
            snapshot.parts, snapshot.block, snapshot.sizes = blocks.parts, blocks.block, blocks.describe()
            if self.table.publish(own.index, own.cycle, self.generation, &snapshot) == 0:
                own.boundary, own.note, own.version = boundary, note, self.version
                self.newest, self.base = own, base
                return True
        self.table.cancel(own.index, own.cycle)
        return False
