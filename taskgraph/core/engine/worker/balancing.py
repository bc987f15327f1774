"""Load balancing of a graph: each rank sends the times of its tasks up the tree, and the root acts on them.

A rank sends a report to its parent once it has a new one of its own and one from each child.
"""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Callable, Mapping

from taskgraph._native.channels.channel import EpochRunner
from taskgraph.config import Config
from taskgraph.core.engine.worker.control import Control
from taskgraph.core.engine.worker.task_timer import TaskTimer
from taskgraph.core.protocol import balance
from taskgraph.core.protocol.balance import Imbalance, Trigger
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.member import Member
from taskgraph.core.protocol.messages import Topic
from taskgraph.core.protocol.reasons import Rebalance
from taskgraph.core.protocol.slowness import Slowness
from taskgraph.core.protocol.tree import tree_place
from taskgraph.core.protocol.weights import coarse
from taskgraph.core.record.words import duration, percent, several
from taskgraph.core.replicas import Replicas
from taskgraph.core.system.transport import Transport
from taskgraph.ids import Epoch, Rank, TaskId

NEVER: Epoch = sys.maxsize
_BYTES_PER_S = 100e6
"""The assumed transfer rate of snapshots, for estimating the cost of a move. It is that of Gigabit Ethernet."""
_WORTH_A_WORD_S = 1.0
"""The user is told about an imbalance if it would cost the rest of the job at least this many seconds."""
_REST = 200
"""After planning, the root does not plan again for this multiple of the time that the planning took."""


class Balancing:
    """Times the tasks of one rank. On the root, it also reports an imbalance or requests a move.

    Parameters
    ----------
    waited_s
        Returns the total time that this rank has waited for commits, in seconds.

    Attributes
    ----------
    due
        The epoch after which `after_epoch` has to be called.
    moves_after
        The root requests its planned move once a boundary after this one is safe. None if there is no move, or if it
        has already been requested.
    """

    def __init__(
        self,
        config: Config,
        rank: Rank,
        member: Member,
        replicas: Replicas,
        runner: EpochRunner,
        transport: Transport | None,
        control: Control,
        waited_s: Callable[[], float],
    ) -> None:
        self._config, self._rank = config, rank
        self._member, self._replicas, self._runner = member, replicas, runner
        self._transport, self._control = transport, control
        self.due = NEVER
        self._timer: TaskTimer | None = None
        self._judge: balance.Judge | None = None
        self._slowness: Slowness | None = None
        self._reports: dict[Rank, balance.Report] = {}
        self._waited_s, self._reported = waited_s, (0.0, 0.0)
        self._waits: balance.CommitWaits | None = None
        self._setup_s = 0.0
        self._uneven_moves = 0
        self._said: set[object] = set()
        self._move: Rebalance | None = None
        """The move that the root has planned, until it is made."""
        self.moves_after: Epoch | None = None

    def adopt(self, decision: Decision) -> None:
        """Enter a generation. Reports of its children may arrive from now on."""
        self._decision, self._place = decision, tree_place(decision.live, self._rank)
        self._reports, self._judge, self.moves_after, self.due = {}, None, None, NEVER
        primaries = decision.layout.primaries
        self._lacks_room = bool(decision.warning)
        if self._move is not None and decision.is_move and not self._lacks_room and self._move.primaries != primaries:
            self.moves_after = decision.boundary  # this decision has only added backups
        else:
            self._move = None

    @property
    def may_move(self) -> bool:
        """Whether the root may ask for a move in this generation."""
        config, decision = self._config, self._decision
        return config.moves_tasks and bool(config.balance or (decision.taken_over and decision.idle))

    def restored(self, setup_s: float) -> None:
        """Start timing the tasks. `setup_s` is how long they took to build and restore, in seconds."""
        decision, config, now = self._decision, self._config, time.monotonic()
        self._setup_s = max(self._setup_s, setup_s)
        if not (self.may_move or (config.needs.has_movable_tasks and config.watch)):
            self._timer = self._runner.spent_ns = None
            return
        self._reported, self._waits = (self._waited_s(), now), balance.CommitWaits(now)
        self._timer = TaskTimer(self._runner, decision.boundary, now)
        self.due = decision.boundary
        if self._place.parent is None and self._move is None and not self._lacks_room and len(decision.live) > 1:
            is_dedicated = config.placement == "dedicated"
            ranks = [rank for rank in decision.live if not is_dedicated or decision.layout.primaries_of(rank)]
            self._slowness = self._slowness or Slowness(config.num_tasks)
            self._slowness.adopt(decision, now)
            self._judge = balance.Judge(decision, ranks, config.epochs, self._slowness, self._uneven_moves, now)

    def task_seconds(self) -> Mapping[TaskId, float]:
        """Return the recent time per epoch of each task on this rank, in seconds. Thread-safe."""
        timer = self._timer
        return {} if timer is None else timer.recent()

    def wants_snapshot(self, boundary: Epoch) -> bool:
        """Return True if a planned move needs a snapshot at this boundary, so that it does not repeat many epochs."""
        return self.moves_after is not None and self._member.plan.newest(boundary - 1) <= self.moves_after

    def after_epoch(self, epoch: Epoch) -> None:
        """Send a report if a timing window has ended, and request the planned move if it is ready."""
        timer, now = self._timer, time.monotonic()
        assert timer is not None
        if epoch == timer.due and (seconds := timer.advance(now)) is not None:
            has_peers = len(self._decision.ranks_of) > 1
            nbytes = sum(replica.nbytes for replica in self._replicas.primaries) if has_peers else 0
            setup_s = self._setup_s + nbytes / _BYTES_PER_S
            (before_s, then), self._reported = self._reported, (self._waited_s(), now)
            waiting = (self._reported[0] - before_s) / (now - then) if self._replicas.primaries else math.inf
            is_protected = not self._replicas.why_unprotected
            self._add(self._rank, balance.Report(list(seconds), list(seconds.values()), is_protected, setup_s, waiting))
        if self._move is not None and self.moves_after is not None and self._member.safe > self.moves_after:
            self.moves_after = None
            self._control.ask_move(self._decision.generation, self._move)
        self.due = timer.due if self.moves_after is None else epoch + 1

    def receive(self, source: Rank, data: bytes) -> None:
        """Handle the report of a child."""
        self._add(source, balance.Report.decode(data))

    def _add(self, source: Rank, report: balance.Report) -> None:
        self._reports[source] = report
        if len(self._reports) <= len(self._place.children):
            return
        report, self._reports = balance.joined(self._reports.values()), {}
        if self._place.parent is not None:
            assert self._transport is not None
            self._transport.send_control(self._place.parent, Topic.TIMES, 0, report.encode())
            return
        self._name_lookahead(report)
        if not report.is_protected and self.moves_after is not None:  # unprotected state turned up, so cancel the move
            self._move, self.moves_after = None, None
        elif self._judge is not None:
            self._weigh(self._judge, report)

    # ---- on the root ----

    def _weigh(self, judge: balance.Judge, report: balance.Report) -> None:
        assert self._slowness is not None
        seconds, boundary, began = report.by_task(self._config.num_tasks), self._runner.number + 1, time.monotonic()
        if slow := self._slowness.add(seconds, boundary, began):
            where = self._where(slow)
            self._say_once(where, f"{where} is slow: its tasks run {max(slow.values()):.1f} times as fast elsewhere")
        planning = time.monotonic()
        imbalance = judge.add(seconds, report.setup_s, boundary, began)
        if began >= judge.rests_until:
            judge.rests_until = began + _REST * (time.monotonic() - planning)
        if imbalance is not None:
            self._act(imbalance, boundary, is_protected=report.is_protected)
        elif self._config.balance and judge.why_no_move and not (self._uneven_moves or self._slowness.of):
            cause = self._suspicion() or "the ranks have uneven work"
            self._say_once(
                ("no move", bool(self._slowness.suspects)),
                f"{cause}, but balance=True moves no task for now: {judge.why_no_move}",
            )

    def _say_once(self, subject: object, text: str) -> None:
        if subject not in self._said:
            self._said.add(subject)
            self._control.advise(text)

    def _where(self, ranks: Mapping[Rank, float]) -> str:
        """Describe a set of ranks for a message. A host is named instead if the set has all its ranks with tasks."""
        assert self._slowness is not None
        host_of, hosts = self._decision.host_of, sorted(self._slowness.whole_hosts(ranks))
        rest = sorted(rank for rank in ranks if host_of[rank] not in hosts)
        of_hosts = several("host", dict.fromkeys(host_of[rank] for rank in rest)) if rest else ""
        names = [several("host", hosts)] if hosts else []
        return " and ".join([*names, f"{several('rank', rest)} on {of_hosts}"] if rest else names)

    def _suspicion(self) -> str:
        assert self._slowness is not None
        if not (suspects := self._slowness.suspects):
            return ""
        return f"the tasks of {self._where(suspects)} take {max(suspects.values()):.1f} times as long as expected"

    def _name_lookahead(self, report: balance.Report) -> None:
        """Tell the user, once, if the job would gain from a lookahead."""
        share = 0.0 if self._waits is None else self._waits.add(report, time.monotonic())
        if share >= balance.WAITS_SHARE and report.is_protected and not self._config.lookahead:
            self._say_once(
                "lookahead",
                f"each rank spends at least {percent(share)} of its time waiting for the others to finish the epoch: "
                "pass lookahead=16 to the Job, which lets a rank continue as soon as it has its values, with the same "
                "result",
            )

    def _act(self, imbalance: Imbalance, boundary: Epoch, *, is_protected: bool) -> None:
        """Plan the move for an imbalance if the options allow it, or else advise the user."""
        assert self._slowness is not None
        config, decision, trigger = self._config, self._decision, imbalance.trigger
        excess = f"{imbalance.busiest_s / imbalance.mean_s:.1f} times the mean work"
        gain = f"{percent(imbalance.saved_s / imbalance.epoch_s)} of the {duration(imbalance.epoch_s)} of an epoch"
        is_allowed = self.may_move and (config.balance or trigger is Trigger.TAKEOVER)
        if is_allowed and is_protected:
            why, weights = (
                f"idle ranks relieve those that had taken tasks over, and this saves about {gain}",
                decision.weights,
            )
            if trigger is Trigger.SLOW_RANKS:
                why = f"{self._suspicion()}, and this may save {gain}"
                self._slowness.accuse()
            elif trigger is Trigger.UNEVEN_WORK:
                why = f"rank {imbalance.busiest} had {excess}, and this saves about {gain}"
                weights = coarse(imbalance.work, len(decision.live))
                self._uneven_moves += 1
            self._move = Rebalance(imbalance.primaries, weights, why)
            self._judge, self.moves_after, self.due = None, boundary, min(self.due, boundary)
        elif imbalance.saved_s * imbalance.epochs_left >= _WORTH_A_WORD_S:
            is_in_blocks = decision.is_first and not decision.weights and trigger is Trigger.UNEVEN_WORK
            remedy = "pass balance=True to the Job" + (", or weights=" if is_in_blocks else "")
            if is_allowed:
                remedy = "no task moves while the job is NOT PROTECTED"
            finding = f"rank {imbalance.busiest} has {excess}, and another placement would save about {gain}"
            if trigger is Trigger.SLOW_RANKS:
                finding = f"{self._suspicion()}, and another placement may save {gain}"
            self._say_once(trigger is Trigger.SLOW_RANKS, f"{finding}: {remedy}")
