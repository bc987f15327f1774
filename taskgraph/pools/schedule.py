"""Decide which rank gets which call, and how long an epoch lasts. No I/O.

Ranks get new calls only between epochs, so a long epoch leaves them idle. But each epoch takes CPU time from the calls,
with which a rank shares its core. Ranks therefore queue calls ahead, and epochs follow the calls' durations.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from collections.abc import Iterator, Mapping
from itertools import chain

from taskgraph.ids import TaskId
from taskgraph.pools.messages import CallKey, Tick

_SHORTEST_TICK_S, _LONGEST_TICK_S = 0.001, 0.25
_SHORT_CALL_S, _BATCH_S = 0.02, 0.05
"""Calls below the first duration are dealt in batches that take the second."""
_LATENESS = 0.04
"""A result that something may be waiting for is collected after at most this fraction of a call's duration."""


class CallSchedule:
    """Knows where each unfinished call is. A rank is identified by its first task.

    Attributes
    ----------
    queues_ahead
        False while ``main`` is cancelling calls. A queued call might start at any moment, so it has to come back first.
    """

    def __init__(self) -> None:
        self.queues_ahead = True
        self._open: set[CallKey] = set()
        self._waiting = OrderedDict[CallKey, None]()
        self._held: dict[TaskId, list[CallKey]] = {}
        self._reported: set[CallKey] = set()
        self._durations = deque[float](maxlen=15)
        self._dealt_at: dict[CallKey, float] = {}

    def add(self, key: CallKey) -> None:
        """Note a new call."""
        self._open.add(key)
        if key not in self._reported:  # an earlier run of main may have started it
            self._waiting[key] = None

    def remove(self, key: CallKey, seconds: float | None = None) -> None:
        """Note that a call has ended after some time, or was cancelled."""
        self._open.discard(key)
        self._waiting.pop(key, None)
        if seconds is not None:
            self._durations.append(max(seconds, 1e-4))

    def update(self, held: Mapping[TaskId, list[CallKey]]) -> None:
        """Note what the live ranks hold. A call that has vanished, by a death, a crash or a recall, is dealt next."""
        before, now = set(chain(*self._held.values())), set(chain(*held.values()))
        for key in sorted((before - now) & self._open, reverse=True):
            self._waiting[key] = None
            self._waiting.move_to_end(key, last=False)
        for key in now - before:
            self._waiting.pop(key, None)
        self._held, self._reported = {rank: list(keys) for rank, keys in held.items()}, now

    def deal(self) -> Iterator[tuple[TaskId, CallKey]]:
        """Assign waiting calls in order, each to a rank with the fewest. The caller may stop at any point."""
        depth = 1 + math.ceil(1.5 * _BATCH_S / self._typical_s) if self._durations and self.queues_ahead else 1
        for level in range(min(map(len, self._held.values())), depth):
            for rank, keys in reversed(self._held.items()):  # the first rank also has main
                if not self._waiting:
                    return
                if len(keys) == level:
                    keys.append(self._waiting.popitem(last=False)[0])
                    yield rank, keys[-1]

    def running(self) -> set[CallKey]:
        """Return the unfinished calls that ranks are known to run."""
        return {keys[0] for keys in self._held.values() if keys} & self._open

    def is_waiting(self, key: CallKey) -> bool:
        """Return whether an unfinished call is with no rank."""
        return key in self._waiting

    def recalls(self) -> dict[TaskId, list[CallKey]]:
        """Return the queued calls to take back: cancelled ones, and all of them if another rank has nothing to do."""
        is_starving = not self._waiting and not all(self._held.values())
        takes_all = is_starving or not self.queues_ahead
        return {
            rank: [key for key in keys[1:] if takes_all or key not in self._open] for rank, keys in self._held.items()
        }

    def tick(self, now: float, quiet_s: float) -> Tick:
        """Return the length of the next epoch, given the time, and that since a call was submitted or has ended."""
        typical_s, counts = self._typical_s, [len(keys) for keys in self._held.values()]
        self._dealt_at = {key: self._dealt_at.get(key, now) for keys in self._held.values() for key in keys[:2]}
        if not min(counts) and (self._waiting or max(counts) > 1):
            return Tick(0.0)
        if max(counts) > 1 and not self.queues_ahead:
            return Tick(0.0)
        if not max(counts):
            seconds = quiet_s / 10
        elif 0 < typical_s < _SHORT_CALL_S and quiet_s < _BATCH_S:
            return Tick(min(1.5 * typical_s * max(counts) + _SHORTEST_TICK_S, _BATCH_S), ends_when_idle=True)
        elif min(counts) > 1:
            seconds = max(typical_s / 5, quiet_s * _LATENESS)
        else:
            seconds = max(typical_s, quiet_s) * _LATENESS
            # While all ranks are busy and no call is likely to end, an epoch has nothing to collect or to deal.
            if min(counts) and self._durations:
                first_end = min(self._dealt_at.values()) + min(self._durations)
                seconds += max(first_end - now, 0.0)
                return Tick(min(max(seconds, _SHORTEST_TICK_S), _LONGEST_TICK_S), ends_when_idle=True)
        return Tick(min(max(seconds, _SHORTEST_TICK_S), _LONGEST_TICK_S))

    @property
    def _typical_s(self) -> float:
        return sorted(self._durations)[len(self._durations) // 2] if self._durations else 0.0
