"""Move the long values of a collective in pieces, once its tree has shown all ranks what they are.

`packing` turns the values into flat arrays, and `taskgraph.core.tasks.pieces` sends and combines these. The results are
views of memory that may still be on its way to other ranks, so nobody may write to them within the epoch.
"""

cimport cython

from taskgraph._native.collectives.combining cimport Combiner
from taskgraph._native.memory.message cimport empty_bytes
from taskgraph._native.collectives.packing cimport empty_flat, from_frames, packed, sizes_of, unpacked

from functools import partial

import numpy as np

from taskgraph.core.tasks.leaves import PackedLeaf
from taskgraph.core.tasks.pieces import OwnRows, copy_pieces, reduce_scatter

cdef enum:
    ALIGNMENT = 64          # of each frame, as PyTorch aligns its tensors
    MOST_REMEMBERED = 16


@cython.final
cdef class LongValues:
    """The generators that a `Conversation` runs for one collective. `routes` are the `PieceRoutes` of this rank."""

    def __init__(self, Conversation conversation not None, routes):
        self.conversation, self.routes, self.rounds = conversation, routes, {}

    def reduce(self, id, Combiner combiner, outline, dict parts):
        """Combine the arrays that an outline stands for, and return the value. Only the wanted items are defined.

        `parts` has the value of each of the largest subtrees of this rank.
        """
        plan, flats = self.routes.plan, {}
        of_parts = {subtree: packed(outline, parts[subtree]) for subtree in plan.subtrees}
        parts.clear()
        for number, (kind, size) in enumerate(sizes_of(outline).items()):
            send = partial(_send_within, self.conversation, number)
            combine = combiner.ufunc if isinstance(kind, np.dtype) else kind.add
            mine = {subtree: of_part.pop(kind) for subtree, of_part in of_parts.items()}
            owned, piece = yield from _within(number, reduce_scatter(plan, size, mine, combine, send))
            wanted = self.wanted(id, outline, kind, size)
            key = size, None if wanted is None else tuple([tuple(spans) for spans in wanted.values()])
            rounds = self.rounds_for(key, partial(plan.returning, size, wanted))
            if id.pattern.divides and wanted is not None and type(outline) is PackedLeaf and len(outline.shape) > 1:
                if not any([one.sends or one.receives for one in rounds]):
                    return _rows(outline, wanted[plan.own], owned.start, piece)
            flat = flats[kind] = empty_flat(kind, size)
            if piece is not None:
                flat[owned] = piece
            yield from _within(number, copy_pieces(rounds, plan.own, flat, send))
        return unpacked(outline, flats)

    cdef dict wanted(self, id, outline, kind, Py_ssize_t size):
        """Return the items of one flat array that each process needs, or None if each needs all."""
        cdef dict wanted = {}
        cdef Py_ssize_t start = 0
        if id.root is not None:
            return {self.routes.process_of[id.root]: [(0, size)]}
        if not id.pattern.divides or (type(outline) is PackedLeaf and outline.order[0]):    # its rows are interleaved
            return None
        for at, task in enumerate(id.group):
            length = size // len(id.group) if type(outline) is PackedLeaf else sizes_of(outline[at]).get(kind, 0)
            wanted.setdefault(self.routes.process_of[task], []).append((start, start + length))
            start += length
        return wanted

    def spread(self, list announcements, dict frames):
        """Bring announced values to all ranks, and return them by task. `frames` has the bytes of those of this rank.

        The values lie one after the other in one buffer, in the order in which the ranks own its items. So if all ranks
        have equally many bytes, each owns its own, and nothing has to travel up.
        """
        plan, process_of = self.routes.plan, self.routes.process_of
        if len(plan.processes) == 2:
            return (yield from self._swap(announcements, frames))
        places = {process: at for at, process in enumerate(plan.processes)}
        size, slices, held = 0, {}, {}
        for task, lengths, _ in sorted(announcements, key=lambda one: places[process_of[one.task]]):
            first = held[process_of[task]][0][0] if process_of[task] in held else size
            for length in lengths:
                slices.setdefault(task, []).append(slice(size, size + length))
                size += -(-length // ALIGNMENT) * ALIGNMENT
            held[process_of[task]] = [(first, size)]
        is_one_frame = len(announcements) == 1 and len(announcements[0].lengths) == 1
        if is_one_frame:    # no padding
            size = announcements[0].lengths[0]
            held = {process: [(0, size)] for process in held}
        key = tuple([(process, spans[0]) for process, spans in held.items()])
        rounds = self.rounds_for(key, partial(plan.spreading, size, held))

        # Among hosts of different sizes, even the rank that has the whole value receives pieces, to pass them on. They
        # must not be written into its frame, which may be read-only, for example if the task has lent it.
        if is_one_frame and frames and not any([one.receives for one in rounds]):
            buffer = frames.pop(announcements[0].task)[0]
        else:
            buffer = empty_bytes(size)
        for task, own_frames in frames.items():
            for where, frame in zip(slices[task], own_frames):
                buffer[where] = frame
        frames.clear()

        yield from copy_pieces(rounds, plan.own, buffer, self.conversation.send)
        codec = self.conversation.collective.runner.codec
        return {
            task: from_frames([buffer[where] for where in slices[task]], form, codec) for task, _, form in announcements
        }

    def _swap(self, list announcements, dict frames):
        """Do the same as `spread` between two ranks, which pass nothing on, and so need no buffer."""
        plan, codec = self.routes.plan, self.conversation.collective.runner.codec
        other, found = plan.processes[plan.processes[0] == plan.own], {}
        for task in sorted(frames):
            for number, frame in enumerate(frames[task]):
                self.conversation.send(other, (task, number), frame)
        for task, lengths, form in announcements:
            own = frames.pop(task, [])
            for number in range(len(own), len(lengths)):
                own.append((yield other, (task, number)))
            found[task] = from_frames(own, form, codec)
        return found

    cdef object rounds_for(self, tuple key, make):
        if key not in self.rounds:
            if len(self.rounds) >= MOST_REMEMBERED:
                self.rounds.clear()
            self.rounds[key] = make()
        return self.rounds[key]


def _rows(outline, spans, first, piece):
    """Return the rows that a process wants, which are the very items that it has combined from `first` on."""
    kind, shape, order = outline
    row = PackedLeaf(kind, shape[1:], tuple([axis - 1 for axis in order[1:]]))
    return OwnRows({start // (stop - start): unpacked(row, {kind: piece[start - first:]}) for start, stop in spans})


def _send_within(Conversation conversation, number, process, tuple label, piece):
    """Send a piece of the flat array with some number."""
    conversation.send(process, (*label, number), piece)


def _within(number, work):
    """Run a generator for the flat array with some number, whose labels `_send_within` extends."""
    try:
        process, label = next(work)
        while True:
            process, label = work.send((yield process, (*label, number)))
    except StopIteration as stop:
        return stop.value
