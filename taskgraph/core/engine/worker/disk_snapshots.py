"""Take a rank's snapshots on disk: vote on when to write one, and pause while it is written.

`taskgraph.core.protocol.on_disk` has the rules.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from taskgraph import thresholds, trace
from taskgraph.config import Config
from taskgraph.core.checkpoints.blocks import Memory
from taskgraph.core.checkpoints.loan import LentTask, borrowed
from taskgraph.core.engine.worker.control import Control
from taskgraph.core.protocol import messages as do
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.member import Member
from taskgraph.core.protocol.messages import RankActions
from taskgraph.core.protocol.rollback import has_effects
from taskgraph.core.protocol.snapshot_plan import Vote
from taskgraph.core.record.activity import counts_as
from taskgraph.core.replicas import Replicas
from taskgraph.core.system.transport import Transport
from taskgraph.ids import Epoch, Rank, TaskId

if TYPE_CHECKING:
    from taskgraph.core.checkpoints.live_writer import LiveWriter


CALLS_NOTICE_S = 60.0
"""How long ``on_commit`` calls may wait for a checkpoint before the user is told why."""
_CRAWLS, _CRAWL_S = 0.25, 1.0
"""A job *crawls* if consecutive pauses each take over `_CRAWLS` of the run time, and over `_CRAWL_S` seconds in all."""


class DiskSnapshots:
    """Votes after each epoch of one rank, and executes `WriteCheckpoint`.

    Parameters
    ----------
    warn
        Logs a warning, given its subject and its text. Each subject is reported once per job.
    """

    def __init__(
        self,
        config: Config,
        rank: Rank,
        member: Member,
        replicas: Replicas,
        transport: Transport,
        control: Control,
        writer: LiveWriter,
        warn: Callable[[str, str], None],
    ) -> None:
        self._config = config
        self._rank, self._member, self._replicas = rank, member, replicas
        self._transport, self._control, self._writer, self._warn = transport, control, writer, warn

    def adopt(self, decision: Decision) -> None:
        """Enter a generation, once its tasks are restored."""
        config = self._config
        self._writer.adopt(decision)
        self._is_root, self._has_effects = decision.live[0] == self._rank, has_effects(decision.recording)
        # A loop takes a snapshot at each boundary in memory, but that is no reason to write each one to disk.
        self._every = None if config.needs.saves_process else config.snapshot_grid
        self._saved_bytes, self._calls_since = self._replicas.call_bytes, math.inf
        self._has_callbacks = any(replica.overrides_committed for replica in self._replicas.primaries)
        self._resumed_at, self._crawled_s, self._is_own_wish = time.monotonic(), 0.0, False

    def vote(self, boundary: Epoch, *, is_wanted: bool) -> Vote:
        """Return this rank's vote on writing the boundary just reached. `is_wanted` is True if a move needs it."""
        if not self._has_effects:
            return Vote.TOO_SOON
        self._watch_calls()
        vote = self._writer.vote(boundary) if self._is_root else Vote.LATER
        self._is_own_wish = vote is Vote.NEEDED or is_wanted
        is_due = self._every is not None and boundary % self._every == 0
        has_many_calls = self._replicas.call_bytes - self._saved_bytes >= thresholds.CALLS_BYTES
        return max(vote, Vote.WANTED) if is_wanted or is_due or has_many_calls else vote

    def _watch_calls(self) -> None:
        if self._replicas.call_bytes != self._saved_bytes or self._has_callbacks:
            self._calls_since = min(self._calls_since, now := time.monotonic())
            if now - self._calls_since > CALLS_NOTICE_S:
                self._warn(
                    "calls wait for the disk",
                    "on_commit calls and committed wait for the next checkpoint, because the snapshots of this "
                    "job are on disk. To have them made sooner, set max_lost_s= or checkpoint_every=",
                )

    @counts_as("saving")
    def write(self, action: do.WriteCheckpoint) -> RankActions:
        """Pause until the files of this rank are written and, on the root, until the checkpoint is complete."""
        if not self._has_effects:
            return self._member.written(is_complete=False)
        began = time.monotonic()
        views: dict[int, tuple[Memory, object]] = {}
        tasks = {
            task: self._lent(task, called, views)
            for task, called in zip(action.tasks, action.committed_called, strict=True)
        }
        # A loop records no exit status: if it is restored at its end, it still has to run the code after the loop.
        exit_status = NO_END if self._config.needs.saves_process else action.exit_status
        is_complete = self._writer.write(action.boundary, tasks, exit_status, self._serve)
        trace.reached("snapshot.complete")

        self._saved_bytes, self._calls_since = self._replicas.call_bytes, math.inf
        if is_complete and self._member.exit_status == NO_END:
            self._watch_pace(began)
        return self._member.written(is_complete=is_complete)

    def _lent(self, task: TaskId, called: Epoch, views: dict[int, tuple[Memory, object]]) -> LentTask:
        parts = borrowed(self._replicas.parts(task), views)
        return LentTask(parts, called, has_shared=bool(self._replicas[task].shared_parts))

    def _serve(self) -> None:
        while self._transport.poll():
            pass
        self._control.writing()

    def _watch_pace(self, began: float) -> None:
        """Warn if the job spends much of its time on snapshots that its program or its options demand."""
        now, config = time.monotonic(), self._config
        paused_s, period_s, self._resumed_at = now - began, now - self._resumed_at, now
        crawled_s, self._crawled_s = (
            self._crawled_s,
            self._crawled_s + paused_s if paused_s > _CRAWLS * period_s else 0.0,
        )
        if config.max_lost_s is not None and period_s > config.max_lost_s and 2 * paused_s > config.max_lost_s:
            self._warn(
                "max_lost_s on disk",
                f"max_lost_s={config.max_lost_s:g} cannot be met: a failure may cost {period_s:.2g} s, since a "
                f"snapshot on disk takes {paused_s:.2g} s{self._replicas.candidates()}",
            )
        elif crawled_s and self._crawled_s > _CRAWL_S and (cause := self._cause()):
            self._warn(
                "crawl on disk",
                f"the job spends {100 * paused_s / period_s:.0f} % of its time writing snapshots to disk, "
                f"because {cause}{self._replicas.candidates()}",
            )

    def _cause(self) -> str:
        config = self._config
        if self._every is not None and config.snapshot_grid is not None:
            return f"of protect_every={config.snapshot_grid}: leave it out"
        if not self._is_own_wish:
            return "tasks have large on_commit calls"
        if config.max_lost_s is not None:
            return f"of max_lost_s={config.max_lost_s:g}: allow more"
        if config.checkpoint_every != "auto" or config.checkpoint_every_s is not None:
            return "of checkpoint_every: leave it out, or choose a longer interval"
        return ""

    def called(self, task: TaskId, boundary: Epoch) -> None:
        """Note that the callbacks of a task have run up to a boundary."""
        # A callback that has called ``shutdown`` must run again after a restore, or the job would not end.
        if self._has_effects and task not in self._replicas.shutdowns.late:
            self._writer.called(task, boundary)
