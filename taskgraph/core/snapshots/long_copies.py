"""Copies of large state, which a backup receives directly into a slot.

An ordinary copy lands in private memory, since its header arrives together with its blocks. A long copy travels in
three parts instead: the header (`Topic.COPY_AHEAD`), the blocks (`Transport.send_blocks`), and an ordinary copy without
blocks. The transport delivers the last part once the blocks are in place, and the protocol treats that part as the
copy.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import field
from typing import Any, TypeVar

import numpy as np

from taskgraph import thresholds, trace
from taskgraph.core.snapshots.slot_delta import DeltaHead
from taskgraph.core.snapshots.snapshot_writer import Landing
from taskgraph.data_classes import dataclass
from taskgraph.errors import ProtocolFault
from taskgraph.ids import Rank

_Frame = TypeVar("_Frame")


def in_messages(frames: Sequence[_Frame]) -> list[list[_Frame]]:
    """Divide the frames of a long copy among messages. Sender and receiver both use this, so they agree."""
    most = thresholds.FRAMES
    return [list(frames[first : first + most]) for first in range(0, len(frames), most)]


@dataclass(slots=True)
class _Announced:
    """A long copy in transit. `messages` holds the receive buffers for its messages that have not arrived yet."""

    head: DeltaHead
    landing: Landing | None = None
    frames: Sequence[Any] = ()
    messages: deque[list[Any]] = field(default_factory=deque)


class LongCopies:
    """The long copies that are on their way to one rank.

    Parameters
    ----------
    begin
        Claims the slot for a copy, or returns None if none is free.
    """

    def __init__(self, begin: Callable[[DeltaHead], Landing | None]) -> None:
        self._begin = begin
        self._coming: dict[Rank, deque[_Announced]] = {}
        self._landings: list[Landing] = []

    def announce(self, source: Rank, head: DeltaHead) -> None:
        """Note that the blocks of a copy follow."""
        self._coming.setdefault(source, deque()).append(_Announced(head))

    def next_blocks(self, source: Rank) -> list[Any] | None:
        """Return the buffers for the next message with blocks, or None if its copy has been abandoned."""
        if not self._coming.get(source):
            return None
        copy = self._coming[source][-1]
        if not copy.frames:
            copy.landing = self._begin(copy.head)
            if copy.landing is None:
                copy.frames = [np.empty(length, np.uint8) for length in copy.head.lengths_of_runs()]
            else:
                trace.took("copy received into its slot")
                copy.frames = copy.landing.frames
                self._landings = [*(one for one in self._landings if one.is_open), copy.landing]
            copy.messages.extend(in_messages(copy.frames))
        return copy.messages.popleft()

    def arrived(self, source: Rank, head: DeltaHead) -> tuple[Sequence[Any], Landing | None] | None:
        """Return the blocks and the slot of a copy whose last part has arrived, or None if it is not a long copy.

        Raises
        ------
        ProtocolFault
            The copy has overtaken one that was announced earlier, which would then hold its slot forever.
        """
        coming = self._coming.get(source)
        if not coming or all(copy.head != head for copy in coming):
            return None
        if (first := coming[0].head) != head:
            raise ProtocolFault(
                f"rank {source} has announced a copy of snapshot {first.boundary} of task {first.task}, and not sent it"
            )
        copy = coming.popleft()
        return copy.frames, copy.landing

    def give_up(self) -> None:
        """Release the slots of all copies that have not been stored, because their generation is over."""
        for landing in self._landings:
            landing.give_up()
        self._coming, self._landings = {}, []
