"""Print what happens to a job: failures that it survived, and the failure that ended it."""

from __future__ import annotations

import logging
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import Literal

from taskgraph.config import Config
from taskgraph.core.protocol.attempts import generations_before
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.lost_time import Ledger
from taskgraph.core.protocol.moves import expected_relief
from taskgraph.core.protocol.pulse import JobPosition, OwnProgress
from taskgraph.core.protocol.rollback import pause_s
from taskgraph.core.protocol.strides import Repeat
from taskgraph.core.protocol.tombstone import EVIDENCE_TEXT, Tombstone
from taskgraph.core.protocol.weights import heaviest_load
from taskgraph.core.record.curves import newest_as_text
from taskgraph.core.record.model import Curve, Event, Record
from taskgraph.core.record.words import MOST, counted, duration, printable, several
from taskgraph.core.system.launcher import Launched, launchers, terminal
from taskgraph.core.system.processes import Process
from taskgraph.core.system.waiter.fork import outlives_ranks
from taskgraph.core.watch.console.closing import long_boundary, summary
from taskgraph.core.watch.console.progress import Progress
from taskgraph.core.watch.timeline import Recovered, moved
from taskgraph.ids import Epoch, Rank
from taskgraph.notices import PREFIX, discard_standard_error, notice, write_lines


def failure(ending: Ending) -> str:
    """Return the message for a job that failed: the user's traceback, then one line that says where and why.

    The message is empty if the job succeeded. It has no newline at the end.
    """
    if ending.status == 0:
        return ""
    reason = " ".join(ending.describe().split())  # one line, even if the message of an exception has several
    line = notice(f"{reason or 'the job ended'} (status {ending.status})")
    return "\n".join(filter(None, [ending.details.rstrip(), *map(notice, ending.saved.splitlines()), line]))


SUMMARY_S = 2.0
"""In a log, a shorter job does not say where its time went."""


def recovery(recovered: Recovered, position: JobPosition) -> str:
    """Return the message for a recovery: which ranks were lost and why, who takes over, and what that costs.

    Parameters
    ----------
    recovered
        The recovery to describe.
    position
        Where the job goes on.
    """
    after = recovered.decision
    lost = "; ".join(_lost(recovered, tombstone) for tombstone in recovered.tombstones)
    lost = lost or f"{several('rank', after.dead)} lost"
    undone = ["work committed after that point is rolled back"] if after.undoes else []
    made = [f"{several('task', after.rebuild)} restored from checkpoint {after.checkpoint}"] if after.checkpoint else []
    return notice("; ".join([lost, *_takeovers(recovered), *made, *undone, _goes_on(recovered, position)]))


def failure_event(recovered: Recovered, position: JobPosition, now: float) -> Event:
    """Return a recovery as the record has it, with what the message leaves out."""
    after = recovered.decision
    details = {
        "generation": str(generations_before(after.generation)),
        "boundary": str(after.boundary),
        "reported by": ", ".join(one.reporter for one in recovered.tombstones[:MOST]),
        "known after": duration(recovered.known_s),
        "agreed after": duration(recovered.agreed_s),
        "restored after": duration(recovered.restored_s),
    }
    return Event(
        kind="failure",
        at=now,
        step=position.done,
        cost_s=recovered.restored_s,
        ranks=tuple(rank for rank in recovered.before.live if rank not in after.host_of)[:64],
        text=recovery(recovered, position).removeprefix(PREFIX)[:1000],
        details=tuple(details.items()),
    )


def _retry(recovered: Recovered, position: JobPosition) -> str:
    """Return the message for a generation that goes back because of an exception. Empty for any other."""
    retry, recording = recovered.decision.retry, recovered.decision.recording
    if recording is not None and recovered.before.recording is None:
        return f"task {recording.task} failed: the job rolls back to {position} to record a replay, and then ends"
    if retry is None or retry == recovered.before.retry:
        return ""
    error = " ".join(Ending.decode(retry.ending.encode()).describe().split())
    earlier = f" (after {retry.total - retry.tries} for earlier errors)" if retry.total > retry.tries else ""
    return (
        f"retry {retry.tries}{earlier} rolls back to {position} and waits {pause_s(retry.tries)} s, after {error:.800}"
    )


def move_event(recovered: Recovered, position: JobPosition, now: float) -> Event | None:
    """Return a move as the record has it; its text is the message. None if the decision has only prepared one."""
    if text := _retry(recovered, position):
        return Event(kind="move", at=now, step=position.done, cost_s=recovered.restored_s, text=text)
    if isinstance(repeat := recovered.decision.reason, Repeat):
        reason = "an error, which may not recur" if repeat.status == NO_END else "the epoch that called shutdown"
        text = (
            f"the job rolls back to {position}, and repeats up to epoch {repeat.until - 1}: ranks had run past {reason}"
        )
        return Event(kind="move", at=now, step=position.done, cost_s=recovered.restored_s, text=text)
    if not (ranks := moved(recovered.before, recovered.decision)):
        return None
    which = "; ".join(_takeovers(recovered))
    if len(ranks) > MOST:
        which = f"{counted(len(ranks), 'task')} go to {several('rank', sorted(set(ranks.values())))}"
    text = f"tasks move at {position}: {which}; {recovered.decision.why}"
    return Event(kind="move", at=now, step=position.done, cost_s=recovered.restored_s, text=text[:1000])


def relaunch(number: int, decision: Decision, epoch_name: str | None = "epoch") -> str:
    """Return the message for a job that was launched again, for the `number`th time."""
    if epoch_name:
        return notice(f"relaunch {number} goes on at {epoch_name} {decision.boundary}: {decision.why}")
    how = "goes on from the last saved state" if decision.boundary else "starts from the beginning"
    return notice(f"relaunch {number} {how}")


def slowdown(recovered: Recovered, *, is_supervised: bool, no_move: str | None = "", unit: str = "step") -> str:
    """Return how much slower a job is after a recovery, and what ends or avoids that. Empty if it is as fast as before.

    `no_move` is the reason why idle ranks take no tasks over. It is None if they do, and empty if they never could.
    """
    weights, layouts = recovered.decision.weights, (recovered.before.layout, recovered.decision.layout)
    before, after = (heaviest_load(layout.primaries, weights) if weights else layout.load for layout in layouts)
    if after <= before * (1.05 if weights else 1):
        return ""
    more = "has more work" if weights else f"runs {after} tasks in place of {before}"
    slower = f"A process now {more}, so {unit}s take up to {after / before:.2g} times as long"
    relief = None if no_move == "" else expected_relief(recovered.decision)
    if relief is None:
        return slower + ("" if is_supervised else ". 'taskgraph run' replaces lost processes, and so do spare ranks")
    idle = several("idle rank", sorted(set(relief) & set(recovered.decision.idle)))
    if no_move is None:
        return f"{slower}. Tasks will move to {idle} in a few {unit}s, if that saves more time than it costs"
    return f"{slower}. No task moves to {idle}, because {no_move}"


def survival(ledger: Ledger, position: JobPosition) -> str:
    """Return the message for the end of a job that has had failures, and has come so far."""
    failures = f"{ledger.failures} failure{'s' if ledger.failures != 1 else ''}"
    knows_all = len(ledger.lost_ranks) >= ledger.failures  # a failure that ends an attempt names no rank
    lost = f" ({several('rank', dict.fromkeys(ledger.lost_ranks))} lost)" if knows_all else ""
    return notice(f"{position.done} {position.unit}s, {failures} survived{lost}, {ledger.lost_s:.2f} s of time lost")


def _lost(recovered: Recovered, tombstone: Tombstone) -> str:
    before = recovered.before
    ranks = [rank for rank in tombstone.ranks if rank in before.host_of]
    hosts = dict.fromkeys(before.host_of[rank] for rank in ranks)
    tasks = [task for rank in ranks for task in before.layout.primaries_of(rank)]
    where = f" on {several('host', hosts)}" if hosts else ""
    ran = f" ({several('task', tasks)})" if tasks else ""
    detail = "" if tombstone.detail in where else f": {tombstone.detail}"  # an expired lease only names its host
    how = EVIDENCE_TEXT[tombstone.evidence]
    return f"{several('rank', ranks)}{where}{ran} lost, {how}{detail}"


def _takeovers(recovered: Recovered) -> list[str]:
    """Describe which ranks take over which tasks."""
    by_rank: dict[Rank, list[int]] = {}
    for task, rank in moved(recovered.before, recovered.decision).items():
        by_rank.setdefault(rank, []).append(task)
    parts = [f"rank {rank} takes over {several('task', tasks)}" for rank, tasks in list(by_rank.items())[:MOST]]
    return parts + ([f"{len(by_rank) - MOST} more ranks take over others"] if len(by_rank) > MOST else [])


def _goes_on(recovered: Recovered, position: JobPosition) -> str:
    repeated = f" and {counted(recovered.repeated, position.unit)}" if recovered.repeated else ""
    cost = f"this costs a pause of {duration(recovered.restored_s)}{repeated}"
    ranks = counted(len(recovered.decision.live), "rank")
    if position.done == position.total:
        return f"{position} is repeated by {ranks}: {cost}"
    return f"the job goes back to {position} with {ranks}: {cost}"


log = logging.getLogger(__name__)


class Reporter:
    """The `Observer` that prints to stderr.

    Parameters
    ----------
    step
        Returns how far a loop program is. None: the job has epochs.
    own_progress
        Returns how far a graph is by its own count, given its finished epochs.
    epoch_name
        What messages call an epoch of a graph. The record of the run counts epochs in any case.
    """

    def __init__(
        self,
        config: Config,
        launched: Launched | None,
        step: Callable[[], JobPosition] | None = None,
        own_progress: Callable[[Epoch], OwnProgress | None] = lambda epochs: None,
        epoch_name: str = "epoch",
    ) -> None:
        self._config = config
        self._step = step
        self._own_progress = own_progress
        self._epoch_name = epoch_name if step is None else None
        self._mode = _mode(config, launched)
        self._gaps: Callable[[], Sequence[str]] = tuple
        self._doubts: Callable[[], Sequence[str]] = tuple
        self._progress = Progress(self._mode, name=config.name, unit=self._epoch_name or "step")

    def position(self, epochs: Epoch) -> JobPosition:
        """Return how far the job is."""
        return JobPosition("epoch", epochs, self._config.epochs) if self._step is None else self._step()

    def own_progress(self, epochs: Epoch) -> OwnProgress | None:
        """Return how far the job is by its own count, or None if it has none."""
        return self._own_progress(epochs)

    def progress(self, epochs: Epoch) -> None:
        """Show the progress, if the last time was long enough ago. A program on its way to its loop has none yet."""
        if (own := self._own_progress(epochs)) is not None:
            self._progress.update_own(own)
        elif self._step is None:  # making a `JobPosition` would take a third of the time of an empty epoch
            self._progress.update(epochs, self._config.epochs)
        elif (at := self._step()).is_in_loop or at.done:
            self._progress.update(at.done, at.total, at.name or self._config.name, at.where)

    def follow_gaps(self, gaps: Callable[[], Sequence[str]], doubts: Callable[[], Sequence[str]]) -> None:
        """Qualify the summary of survived failures if these return state that is not protected, or possibly not."""
        self._gaps, self._doubts = gaps, doubts

    def follow(self, curves: Callable[[], Iterable[Curve]]) -> None:
        """Show the newest values of these curves with the progress."""
        self._progress.logged = lambda: printable(newest_as_text(curves()))

    def resumes(self, checkpoint: Name, where: str, *, is_over: bool) -> None:
        """Print that the job resumes from a checkpoint, or only returns its results."""
        at = f" at {self._epoch_name} {checkpoint.boundary}," if self._epoch_name else ""
        action = "found" if is_over else f"the job goes on{at} from"
        self._print(notice(f"{action} checkpoint {checkpoint} at {where}"))
        if (wanted := self._config.replay_range) is not None and wanted[1].start < checkpoint.boundary:
            self._print(
                notice(
                    f"replay={self._config.replay!r} cannot record epochs before the checkpoint: pass resume='never' "
                    "to start over"
                )
            )

    def relaunched(self, number: int, decision: Decision) -> None:
        """Print where the job resumes after it was launched again."""
        self._print(relaunch(number, decision, self._epoch_name))

    def recovered(self, recovered: Recovered) -> None:
        """Print what was lost and where the job resumes, or which tasks have moved."""
        if recovered.decision.is_move:
            if (event := self.event_of(recovered)) is not None:
                self._print(notice(event.text))
            return
        warning = "" if outlives_ranks() else "; with these launcher flags the launcher may end the job now"
        position = self._resume_position(recovered.decision)
        if retry := _retry(recovered, position):
            self._print(notice(retry))
        is_supervised = self._config.supervised is not None
        slower = slowdown(recovered, is_supervised=is_supervised, no_move=self._why_no_move(), unit=position.unit)
        if slower and position.done != position.total:
            warning += f". {slower}"
        self._print(recovery(recovered, position) + warning)

    def _why_no_move(self) -> str | None:
        if not self._config.needs.has_movable_tasks:
            return ""
        if not self._config.moves_tasks:
            return "of balance=False"
        return "the job is NOT PROTECTED" if self._gaps() else None

    def event_of(self, recovered: Recovered) -> Event | None:
        """Return a recovery or a move as the record has it. None: it has only prepared a move."""
        describe = move_event if recovered.decision.is_move else failure_event
        return describe(recovered, self._resume_position(recovered.decision), time.time())

    def _resume_position(self, decision: Decision) -> JobPosition:
        """Return where a generation resumes. If a task has called ``shutdown``, only the decision knows the end."""
        if self._step is None and decision.exit_status != NO_END:
            return self._named(JobPosition("epoch", decision.boundary, decision.boundary))
        return self._named(self.position(decision.boundary))

    def _named(self, position: JobPosition) -> JobPosition:
        return replace(position, unit=self._epoch_name or position.unit)

    def advise(self, text: str) -> None:
        """Print how the job could be faster, unless it shows no progress."""
        if self._mode != "off":
            self._print(notice(text))

    def noticed(self, event: Event, record: Record) -> None:
        """Print that a boundary was long."""
        if self._mode != "off":
            self._print(long_boundary(event, replace(record, position=self._named(record.position))))

    def uses_final_record(self, record: Record) -> bool:
        """Return True if the last record of a job will be printed or kept."""
        is_asked = self._mode == "bar" or self._config.progress == "lines"
        return self._config.record is not None or (self._mode != "off" and (is_asked or record.running_s >= SUMMARY_S))

    def closed(self, record: Record, kept_at: str | None) -> None:
        """Print where the time went, unless an error has to be the last line."""
        if record.state in ("finished", "stopped") and self._mode != "off" and self.uses_final_record(record):
            self._progress.close()
            kept = [] if kept_at is None else [notice(f"the record of the run is in {printable(kept_at)}")]
            for line in (*summary(record), *kept):
                self._print(line)

    def survived(self, ledger: Ledger, position: JobPosition) -> None:
        """Print how many failures the job has survived."""
        line = survival(ledger, self._named(position))
        if self._gaps():
            line += ". The result may be wrong, because some state was not protected"
        elif doubts := self._doubts():
            names = printable(" or ".join(doubts)).removesuffix(",")
            line += f". The result may be wrong if it depends on {names}, which no recovery restores"
        self._print(line)

    def failed(self, ending: Ending) -> None:
        """Print the traceback, and where and why the job failed."""
        self._progress.close()
        self._print(failure(ending))

    def close(self) -> None:
        """Show the progress for the last time."""
        self._progress.close()

    def _print(self, text: str) -> None:
        if sys.stderr is None:
            return
        try:
            write_lines(sys.stderr, [text])
        except BrokenPipeError:
            discard_standard_error()
        except Exception as error:  # the launcher has ended, or the stream was closed or replaced by the user
            log.warning("cannot write to stderr: %s; the message was: %s", error, text)


def _mode(config: Config, launched: Launched | None) -> Literal["bar", "lines", "off"]:
    """Choose how to show the progress. Under a launcher stderr is a pipe, so check the launcher's own stderr."""
    if config.progress != "auto":
        return config.progress
    if launched is None:
        return "bar" if sys.stderr is not None and sys.stderr.isatty() else "lines"
    return "bar" if any(terminal(process) for process in launchers(Process.current())) else "lines"
