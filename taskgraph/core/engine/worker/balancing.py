"""The part of a rank in balancing a graph: it sends the times of its tasks up the tree, and the root acts on them.

A rank reports before it contributes to the commit of the same epoch. So the root has all reports when it commits.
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
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.member import Member
from taskgraph.core.protocol.messages import Topic
from taskgraph.core.protocol.reasons import Rebalance
from taskgraph.core.protocol.tree import tree_place
from taskgraph.core.protocol.weights import coarse
from taskgraph.core.record.words import duration, percent
from taskgraph.core.replicas import Replicas
from taskgraph.core.system.transport import Transport
from taskgraph.ids import Epoch, Rank, TaskId

NEVER: Epoch = sys.maxsize
_BYTES_PER_S = 100e6
"""How fast snapshots are taken to travel, for the cost of a move: as over Gigabit Ethernet."""
_WORTH_A_WORD_S = 1.0
"""An imbalance is named if it costs the rest of the job so many seconds."""


class Balancing:
    """Times the tasks of one rank. On the root it also names an imbalance, or asks for a move.

    Parameters
    ----------
    is_on
        False: do nothing.
    waited_s
        Returns how long this rank has waited for commits, since it began.

    Attributes
    ----------
    due
        The epoch after which `after_epoch` has to be called.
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
        *,
        is_on: bool,
        waited_s: Callable[[], float],
    ) -> None:
        self._config, self._rank, self._is_on = config, rank, is_on
        self._member, self._replicas, self._runner = member, replicas, runner
        self._transport, self._control = transport, control
        self.due = NEVER
        self._timer: TaskTimer | None = None
        self._judge: balance.Judge | None = None
        self._reports: dict[Epoch, list[balance.Report]] = {}  # with a lookahead a child may be a window ahead
        self._waited_s, self._reported_wait_s = waited_s, 0.0
        self._waits: balance.CommitWaits | None = None
        self._has_named_lookahead = False
        self._setup_s = 0.0
        self._moves = 0
        self._has_advised = self._has_explained = False
        self._move: Rebalance | None = None
        """The move that the root has planned, until it is made."""
        self._after: Epoch | None = None
        """The root asks for it once a later boundary than this one is safe. None: it has asked, or has no move."""

    def adopt(self, decision: Decision) -> None:
        """Enter a generation. Reports of its children may arrive from now on."""
        self._decision, self._place = decision, tree_place(decision.live, self._rank)
        self._reports, self._judge, self._after, self.due = {}, None, None, NEVER
        primaries = decision.layout.primaries
        self._lacks_room = bool(decision.warning)
        if self._move is not None and decision.is_move and not self._lacks_room and self._move.primaries != primaries:
            self._after = decision.boundary  # this decision has only added backups
        else:
            self._moves += self._move is not None
            self._move = None

    def restored(self, setup_s: float) -> None:
        """Begin to time the tasks, which took so many seconds to build and restore."""
        if not self._is_on:
            return
        decision, config = self._decision, self._config
        self._setup_s = max(self._setup_s, setup_s)
        self._reported_wait_s, self._waits = self._waited_s(), balance.CommitWaits(time.monotonic())
        self._timer = TaskTimer(self._runner, decision.boundary)
        self.due = self._timer.due if self._after is None else decision.boundary
        if self._place.parent is None and self._move is None and not self._lacks_room:
            is_dedicated = config.placement == "dedicated"
            ranks = [rank for rank in decision.live if not is_dedicated or decision.layout.primaries_of(rank)]
            if len(ranks) > 1:
                primaries = decision.layout.primaries
                self._judge = balance.Judge(primaries, ranks, config.epochs, decision.boundary, time.monotonic())
                self._judge.sample_s = balance.shortest_sample_s(self._moves, 0.0)

    def task_seconds(self) -> Mapping[TaskId, float]:
        """Return the recent time of each task of this rank in an epoch; from any thread."""
        return {} if self._timer is None else self._timer.recent()

    def wants_snapshot(self, boundary: Epoch) -> bool:
        """Return True if a move needs a snapshot of a boundary: else it would repeat the epochs since the last one."""
        return self._after is not None and self._member.plan.newest(boundary - 1) <= self._after

    def after_epoch(self, epoch: Epoch) -> None:
        """Report at the end of a window, and ask for a move that is ready."""
        timer = self._timer
        assert timer is not None
        if epoch == timer.due and (seconds := timer.advance()) is not None:
            nbytes = sum(replica.nbytes for replica in self._replicas.primaries) * (len(self._decision.ranks_of) > 1)
            setup_s = self._setup_s + nbytes / _BYTES_PER_S
            before_s, self._reported_wait_s = self._reported_wait_s, self._waited_s()
            waited_s = self._reported_wait_s - before_s if self._replicas.primaries else math.inf
            is_protected = not self._replicas.why_unprotected
            self._add(epoch, balance.Report(list(seconds), list(seconds.values()), is_protected, setup_s, waited_s))
        if self._move is not None and self._after is not None and self._member.safe > self._after:
            self._after = None
            self._control.ask_move(self._decision.generation, self._move)
        self.due = timer.due if self._after is None else epoch + 1

    def receive(self, epoch: Epoch, data: bytes) -> None:
        """Handle the report of a child on the window that ends with an epoch."""
        self._add(epoch, balance.Report.decode(data))

    def _add(self, epoch: Epoch, report: balance.Report) -> None:
        self._reports.setdefault(epoch, []).append(report)
        if len(self._reports[epoch]) <= len(self._place.children):
            return
        report = balance.joined(self._reports.pop(epoch))
        if self._place.parent is None:
            self._name_lookahead(report)
        if self._place.parent is not None:
            assert self._transport is not None
            self._transport.send_control(self._place.parent, Topic.TIMES, epoch, report.encode())
        elif not report.is_protected and self._after is not None:  # found while a move was being prepared
            self._move, self._after = None, None
        elif self._judge is not None:
            began = time.monotonic()
            imbalance = self._judge.add(report, epoch + 1, began)
            self._judge.sample_s = balance.shortest_sample_s(self._moves, time.monotonic() - began)
            if imbalance is not None:
                self._act(imbalance, epoch, is_protected=report.is_protected)
            elif self._config.balance and self._judge.why_no_move and not (self._has_explained or self._moves):
                self._has_explained = True
                why = self._judge.why_no_move
                self._control.advise(f"the ranks have uneven work, but balance=True moves no task for now: {why}")

    def _name_lookahead(self, report: balance.Report) -> None:
        """Say once that the job would gain from a lookahead."""
        share = 0.0 if self._waits is None else self._waits.add(report, time.monotonic())
        if (
            share >= balance.WAITS_SHARE
            and report.is_protected
            and not (self._config.lookahead or self._has_named_lookahead)
        ):
            self._has_named_lookahead = True
            self._control.advise(
                f"each rank spends at least {percent(share)} of its time waiting for the others to finish the epoch: "
                "pass lookahead=16 to the Job, which lets a rank continue as soon as it has its values, with the same "
                "result"
            )

    def _act(self, imbalance: balance.Imbalance, epoch: Epoch, *, is_protected: bool) -> None:
        excess = f"{imbalance.busiest_s / imbalance.mean_s:.1f} times the mean work"
        gain = f"{percent(imbalance.saved_s / imbalance.epoch_s)} of the {duration(imbalance.epoch_s)} of an epoch"
        if self._config.balance and is_protected:
            why = f"rank {imbalance.busiest} had {excess}, and this saves about {gain}"
            self._move = Rebalance(imbalance.primaries, coarse(imbalance.seconds, len(self._decision.live)), why)
            self._judge, self._after, self.due = None, epoch + 1, epoch + 1
        elif not self._has_advised and imbalance.saved_s * imbalance.epochs_left >= _WORTH_A_WORD_S:
            self._has_advised = True
            is_in_blocks = self._decision.is_first and not self._decision.weights
            remedy = "pass balance=True to the Job" + ", or weights=" * is_in_blocks
            if self._config.balance:
                remedy = "no task moves while the job is NOT PROTECTED"
            self._control.advise(
                f"rank {imbalance.busiest} has {excess}, and another placement would save about {gain}: {remedy}"
            )
