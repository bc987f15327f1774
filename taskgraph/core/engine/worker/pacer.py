"""The vote of a graph's rank on the next snapshot: it reads the clock and the tasks, and asks `protocol.pacing`."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from time import monotonic

from taskgraph import thresholds, trace
from taskgraph.config import Config
from taskgraph.core.engine.worker.job_warnings import report_pace
from taskgraph.core.protocol import faults
from taskgraph.core.protocol.member import Member
from taskgraph.core.protocol.pacing import (
    CALLS_RECENT_S,
    CALLS_WAIT_S,
    COSTLY_S,
    COSTLY_SHARE,
    REPORT_AFTER,
    REVIEW_S,
    GraphPace,
    LossLimit,
    SmallPace,
    is_small,
)
from taskgraph.core.protocol.snapshot_plan import FEW_SLOTS, Vote
from taskgraph.core.replicas import Replicas
from taskgraph.core.snapshots.replica import Replica
from taskgraph.ids import Epoch

# Looking up a member of an enumeration takes as long as the rest of a vote.
_CHEAP, _SOON, _OVERDUE, _PAYS, _LATER, _WANTED, _TOO_SOON, _NEEDED = map(int, Vote)


def saves_each_epoch(config: Config, primaries: Iterable[Replica]) -> bool:
    """Return True if some tasks need a snapshot after each epoch, because they override ``committed``."""
    is_pace_given = config.protect_every is not None or config.max_lost_s is not None or config.lookahead
    return not is_pace_given and any(replica.overrides_committed for replica in primaries)


class Pacer:
    """Votes after each epoch of one rank.

    Parameters
    ----------
    spent_s
        Returns how long this rank has spent on snapshots and their copies, since it began.
    is_wanted
        Returns True if a checkpoint or a stop needs a snapshot of a boundary.
    unwritten
        Returns the boundary whose checkpoint files this rank has yet to write, or None.
    warn
        Takes the subject and the text of a warning, which the job prints once.
    """

    def __init__(
        self,
        config: Config,
        member: Member,
        replicas: Replicas,
        spent_s: Callable[[], float],
        is_wanted: Callable[[Epoch], bool],
        unwritten: Callable[[], Epoch | None] = lambda: None,
        warn: Callable[[str, str], None] = lambda subject, text: None,
    ) -> None:
        self._warn = warn
        self._unwritten, self._held_since = unwritten, math.inf
        self._config = config
        self._member, self._replicas = member, replicas
        self._spent_s, self.is_wanted = spent_s, is_wanted
        self._limit: LossLimit | None = None
        self._pace: GraphPace | None = None
        self._small_pace = SmallPace(0.0, 0.0)
        self._is_needed = self._is_small = self._delays_calls = False
        self._each_epoch_until = 0.0
        """Until this time, small state is saved in each epoch."""
        self._voted_at = self._pays_at = self._allows_calls_at = self._needed_at = 0.0
        self._wanted_at = math.inf
        self._saved_bytes = self._seen_bytes = 0

    def adopted(self) -> None:
        """Begin anew with the tasks of a generation."""
        if self._limit is None:
            self._limit = LossLimit(self._config.max_lost_s, has_backups=self._member.has_backups, unit="epochs")
        self._pace = None
        self._voted_at, self._wanted_at = monotonic(), math.inf
        self._saved_bytes = self._seen_bytes = self._replicas.call_bytes
        self._small_pace = SmallPace(self._voted_at, self._spent_s())
        self._weigh()
        self._next_review = first = 0 if self._member.decision is None else self._member.decision.boundary
        self._reviewed = first, self._voted_at, self._spent_s()

        # Errors in different epochs have counts of retries of their own only if a snapshot lies between them. And a
        # fault that is injected into a snapshot names its epoch.
        decision = self._member.decision
        has_failed = decision is not None and (decision.retry is not None or decision.recording is not None)
        self._each_epoch_until = math.inf if has_failed or faults.may_need_snapshots(self._config.faults) else 0.0

    def _weigh(self) -> None:
        """Decide whether the state is so cheap to save that a job never loses more than milliseconds."""
        config, primaries = self._config, self._replicas.primaries
        # Copying an array costs little more than its bytes. What pickling an object costs, only a measurement shows.
        has_only_arrays = all(replica.has_only_arrays for replica in primaries)
        self._is_small = has_only_arrays and is_small(len(primaries), (replica.nbytes for replica in primaries))
        # The time of a copy on the network is measured where it arrives, so a backup of much state has to vote too.
        backed_up = sum(replica.nbytes for replica in self._replicas if replica.context is None)
        backed_up += self._replicas.unbuilt_bytes
        self._is_small = self._is_small and backed_up <= thresholds.SMALL_BACKUP_BYTES and not self._replicas.has_delays
        # With little state, the calls themselves make the cost of a snapshot, and waiting would only raise it.
        self._delays_calls, self._allows_calls_at = not self._is_small, 0.0
        self._is_small = self._is_small and not (config.lookahead or config.log)
        self._is_needed = saves_each_epoch(config, primaries)

    def vote(self, boundary: Epoch) -> int:
        """Return the `Vote` of this rank on the boundary after its next epoch or stride."""
        # Values in flight, and the copies of a backup that is not built, appear only in the course of a generation.
        if not self._delays_calls and (
            self._replicas.has_delays or self._replicas.unbuilt_bytes > thresholds.SMALL_BACKUP_BYTES
        ):
            self._weigh()
        if self.is_wanted(boundary):
            self._vote_by_clock()
            return _NEEDED
        if self._is_needed:
            self._pace = None
            if boundary >= self._next_review:
                self._review_cost(boundary)
            return _NEEDED
        if not self._is_small:
            return self._vote_by_clock()
        if self._replicas.call_bytes != self._saved_bytes:
            return self._vote_for_calls()
        if self._config.max_lost_s is None:
            self._pace, began, self._voted_at = None, self._voted_at, monotonic()
            return self._vote_for_small(began)
        began = self._voted_at
        return _NEEDED if self._vote_by_clock() == _NEEDED else self._vote_for_small(began)

    def _review_cost(self, boundary: Epoch) -> None:
        """Warn if the snapshots that ``committed`` needs have been costly since the last review."""
        now, spent_s = monotonic(), self._spent_s()
        reviewed, then, spent_then_s = self._reviewed
        self._next_review = boundary + max((boundary - reviewed) // 4, 1)
        if now - then < REVIEW_S or boundary - reviewed < REPORT_AFTER:
            return
        self._reviewed, cost_s = (boundary, now, spent_s), (spent_s - spent_then_s) / (boundary - reviewed)
        share = (spent_s - spent_then_s) / (now - then)
        if cost_s > COSTLY_S and share > COSTLY_SHARE:
            self._warn(
                "committed",
                f"snapshots take {100 * share:.0f} % of the time, {1e3 * cost_s:.2g} ms in each epoch, because tasks "
                "override committed. If its calls may come later, several at a time, pass protect_every='auto'",
            )

    def _vote_for_small(self, began: float) -> int:
        """Return the vote for small state without new calls. Its epoch has lasted from `began` to `_voted_at`."""
        now, pace = self._voted_at, self._small_pace
        if now < self._each_epoch_until:
            return _PAYS
        if self._member.saves_next:
            pace.saving(now, self._spent_s())
        if now > pace.overdue_at:
            trace.took("overdue snapshot")
            pace.overdue_at = math.inf  # if none follows, another rank has large state, and sets the pace
            return _OVERDUE
        return _SOON if now + (now - began) < pace.due_at else _CHEAP  # the next epoch may take as long as this one

    def _vote_for_calls(self) -> int:
        """Return the vote for small state with calls of ``on_commit`` that no snapshot holds."""
        is_unexpected = self._voted_at >= self._each_epoch_until and not self._member.saves_next
        vote = self._vote_by_clock()
        self._each_epoch_until = max(self._each_epoch_until, self._voted_at + CALLS_RECENT_S)
        return _OVERDUE if is_unexpected and vote != _NEEDED else vote

    def _vote_by_clock(self) -> int:
        now, call_bytes, pace = monotonic(), self._replicas.call_bytes, self._pace
        began = self._voted_at if pace is not None or not self._is_small else now
        self._voted_at = now
        if pace is None:
            pace = self._begin_pace(now)
        saves = self._member.saves_next
        if saves:
            self._note_snapshot(pace, now)
        elif self._seen_bytes == self._saved_bytes != call_bytes:
            self._seen_bytes, self._wanted_at = call_bytes, began + CALLS_WAIT_S
        boundary_at = now + (now - began)  # the next epoch may take as long as this one
        if boundary_at >= self._needed_at or call_bytes - self._saved_bytes >= thresholds.CALLS_BYTES:
            return _NEEDED
        if saves and not pace.knows_cost and not self._is_small:
            return _LATER
        if boundary_at >= self._pays_at:  # copies may have arrived since this was computed
            self._pays_at = pace.pays_at(self._spent_s())
            if self._delays_calls:
                self._allows_calls_at = pace.allows_calls_at(self._pays_at)
        pays = boundary_at >= self._pays_at
        if saves:  # the snapshot that follows may be cheaper than those before
            self._pays_at = -math.inf
        if boundary_at < self._allows_calls_at:
            return _TOO_SOON
        vote = _WANTED if boundary_at >= self._wanted_at else _PAYS if pays else _LATER
        return _TOO_SOON if self._waits_for_checkpoint(now) else vote

    def _waits_for_checkpoint(self, now: float) -> bool:
        """Return True while a checkpoint holds the slot that the next snapshot needs, for a limited time."""
        unwritten = self._unwritten()
        plan = None if unwritten is None else self._member.plan
        if unwritten is None or plan is None or plan.slots != FEW_SLOTS or plan.chosen[-1] <= unwritten:
            self._held_since = math.inf
            return False
        self._held_since = min(self._held_since, now)
        return now - self._held_since < self._config.checkpoint_timeout_s

    def _begin_pace(self, now: float) -> GraphPace:
        assert self._limit is not None
        pace = self._pace = GraphPace(self._limit, now, self._spent_s())
        self._pays_at, self._needed_at = -math.inf, pace.needed_at
        return pace

    def _note_snapshot(self, pace: GraphPace, now: float) -> None:
        """Note that a snapshot follows this vote. It covers all calls so far."""
        news = pace.saving(now, self._spent_s())
        if news is not None and self._replicas.primaries and self._replicas.primaries[0].id == 0:
            report_pace(news)
        self._wanted_at = math.inf
        self._saved_bytes = self._seen_bytes = self._replicas.call_bytes
        self._pays_at, self._needed_at = -math.inf, pace.needed_at
