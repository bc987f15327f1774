"""Keep the hang timeout and ``max_lost_s``, which are in seconds, working with a lookahead, which counts epochs.

Ranks report and take snapshots only between strides, and a stride of slow epochs takes long. Meanwhile a rank that has
run ahead would seem to hang, and a failure would cost more than ``max_lost_s``.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from time import monotonic

from taskgraph.config import Config
from taskgraph.core.engine.worker.control import Control
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.messages import Topic
from taskgraph.core.protocol.reasons import Shorten
from taskgraph.core.protocol.strides import shortened, stride_length
from taskgraph.core.protocol.tree import tree_place
from taskgraph.core.system.transport import Transport
from taskgraph.ids import Epoch, Rank

_BEAT_S = 0.25
"""The shortest interval at which a rank tells its neighbors about progress within a stride, in seconds."""
_STRIDES_PER_SNAPSHOT = 4
"""The number of strides that must fit between two snapshots, since a snapshot may come one stride late."""


class LongStrides:
    """Watches the time that the strides of one rank take.

    Attributes
    ----------
    first_look_s
        `took_long` must be called after the first epoch that ends at least this many seconds into its stride.
    """

    def __init__(
        self,
        config: Config,
        rank: Rank,
        transport: Transport | None,
        control: Control,
        warn: Callable[[str, str], None],
    ) -> None:
        self._rank, self._transport, self._control, self._warn = rank, transport, control, warn
        self._limit_s = config.max_lost_s or math.inf
        self._longest_s = self._limit_s / (1 if config.backups == 0 else 2) / _STRIDES_PER_SNAPSHOT
        self.first_look_s = min(self._longest_s, _BEAT_S)
        self._beaten_at = -math.inf

    def adopt(self, decision: Decision) -> None:
        """Enter a generation."""
        place = tree_place(decision.live, self._rank)
        self._decision, self._has_asked, self._start = decision, False, -1
        self._neighbors = place.neighbors

    def took_long(self, start: Epoch, began_s: float, boundary: Epoch) -> float:
        """Tell the other ranks that this one has reached a boundary, and shorten the strides if they are too long.

        The stride began with the epoch `start`, at `began_s` on the monotonic clock. Returns the time at which the next
        call in this stride is due.
        """
        if start != self._start:
            self._start, self._since_s, self._since, self._fitted = start, began_s, start, 0
        now = monotonic()
        self.beat(None)
        if now - self._since_s >= self._longest_s:
            fitted = boundary - self._since
            if self._fitted:  # act only the second time: the first may have been due to one slow epoch
                self._shorten(max(fitted, self._fitted) - 1)
            self._since_s, self._since, self._fitted = now, boundary, fitted
        return min(now + _BEAT_S, self._since_s + self._longest_s)

    def beat(self, source: Rank | None) -> None:
        """Note that some rank has made progress, and tell all neighbors except `source`."""
        assert self._transport is not None
        self._control.beat()
        if (now := monotonic()) - self._beaten_at >= _BEAT_S:
            self._beaten_at = now
            for rank in self._neighbors:
                if rank != source:
                    self._transport.send_control(rank, Topic.BEAT, 0, b"")

    def _shorten(self, epochs: int) -> None:
        decision = self._decision
        lookahead = shortened(decision.lookahead, epochs)
        if not self._has_asked and stride_length(lookahead) < stride_length(decision.lookahead):
            self._has_asked = True
            self._warn(
                "lookahead", f"the lookahead was reduced to {lookahead} to stay within max_lost_s={self._limit_s:g}"
            )
            self._control.ask_move(decision.generation, Shorten(lookahead))
