"""Move the long values of a collective in pieces, once its tree has shown all ranks what they are.

`packing` turns the values into flat arrays, and `taskgraph.core.tasks.pieces` sends and combines these. Unless said
otherwise, the results are views of memory that may still be on its way to other ranks, so nobody may write to them
within the epoch.
"""

cimport cython

from taskgraph._native.collectives.combining cimport Combiner, read_only
from taskgraph._native.memory.message cimport empty_bytes, empty_like
from taskgraph._native.collectives.packing cimport empty_flat, from_frames, packed, sizes_of, unpacked
from taskgraph._native.thresholds cimport LONG_VALUE_BYTES

from functools import partial

import numpy as np

from taskgraph.core.tasks.leaves import PackedLeaf
from taskgraph.core.tasks.pieces import OwnRows, copy_pieces, reduce_scatter
from taskgraph.core.tasks.segments import FrameLayout, Segments

cdef enum:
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
        """Bring announced values to all ranks. `frames` has the bytes of those of this rank.

        Returns
        -------
        values : dict
            The values, by task.
        are_apart : bool
            Whether each is an array with memory of its own. One that may still be on its way is a read-only view.
        """
        plan, codec = self.routes.plan, self.conversation.collective.runner.codec
        make = partial(FrameLayout, announcements, plan, self.routes.process_of, LONG_VALUE_BYTES)
        layout = self.rounds_for(tuple(announcements), make)
        segments = Segments(layout, frames, _typed, _empty)
        frames.clear()
        yield from copy_pieces(layout.rounds, plan.own, segments, self.conversation.send)
        values, are_apart = {}, True
        for task, _, form in announcements:
            index = layout.places[task][0][0]
            if layout.segments[index].form is None:
                own_frames = [segments.bytes_of(index)[where] for index, where in layout.places[task]]
                values[task], are_apart = from_frames(own_frames, form, codec), False
            else:
                array = segments.arrays[index]
                values[task] = read_only(array, codec) if index in segments.sent else array
        return values, are_apart

    cdef object rounds_for(self, tuple key, make):
        if key not in self.rounds:
            if len(self.rounds) >= MOST_REMEMBERED:
                self.rounds.clear()
            self.rounds[key] = make()
        return self.rounds[key]


def _typed(frame, form):
    return from_frames([frame], form, None)


def _empty(segment):
    flat = empty_bytes(segment.stop - segment.start)
    return flat if segment.form is None else empty_like(_typed(flat, segment.form))      # a task may get to own it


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
