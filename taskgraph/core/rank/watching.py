"""Run a rank's share of the job's monitoring.

Every rank runs a *sampler*, a thread that samples the rank's stack and publishes its status. One rank also runs the
*recorder*, which collects these statuses into the job's record. If that rank dies, another rank takes over.
"""

from __future__ import annotations

import math
import re
import time
from contextlib import suppress
from dataclasses import replace
from functools import partial

from taskgraph.core.definition import JobDefinition
from taskgraph.core.engine.host.statuses import write_status
from taskgraph.core.engine.site import Site
from taskgraph.core.engine.worker.worker import Worker
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import STOPPED_EARLY, Ending
from taskgraph.core.protocol.etcd_keys import CLOSED
from taskgraph.core.protocol.pulse import JobPosition
from taskgraph.core.rank.observer import Observer
from taskgraph.core.record.model import Curve, Event
from taskgraph.core.watch.recorder import Recorder, Sources
from taskgraph.core.watch.sampler import TELL_S, Sampler
from taskgraph.core.watch.timeline import Recovered
from taskgraph.errors import TaskgraphError
from taskgraph.ids import Rank

_CLOSE_S = 3.0
"""How long the other ranks of a stopped job wait for the final record, in seconds."""
_READS_PER_S = 4000
"""The highest rate at which all waiting ranks together poll etcd for the final record."""


def recording_rank(site: Site, decision: Decision) -> Rank:
    """Return the rank that runs the recorder: one with tasks, if possible on the machine where the job was started."""
    first = decision.layout.primary(0)
    at_home = (rank for rank in (first, *decision.live) if site.machines[rank] == site.home)
    return next(filter(decision.layout.primaries_of, at_home), first)


class Watching:
    """Connects the sampler and the recorder with the rest of the rank. Neither runs if the ``watch`` option is off.

    Parameters
    ----------
    decision
        The first decision of the attempt.
    """

    def __init__(self, definition: JobDefinition, sources: Sources, decision: Decision, observer: Observer) -> None:
        self._definition, self._sources, self._decision, self._observer = definition, sources, decision, observer
        site = sources.site
        self._sampler = Sampler(
            site.rank, site.host, sources.position, partial(write_status, sources.directory, site.index)
        )
        self._begun = _how_it_begins(sources, decision)
        self._recording = recording_rank(site, decision)
        self._recorder: Recorder | None = None
        self._over_at = math.inf

    def start(self, worker: Worker) -> None:
        """Start the sampler, and start the recorder if this rank keeps the record."""
        self._observer.follow(partial(self._curves, worker))
        self._observer.follow_gaps(partial(self._gaps, worker), partial(self._doubts, worker))
        if self._sources.config.watch:
            self._sampler.generation = self._decision.generation
            self._sampler.start(worker, self._definition.watched)
            self._record_if_chosen(self._decision, self._begun)

    def _curves(self, worker: Worker) -> tuple[Curve, ...]:
        """Return the logged curves of all ranks, if this rank records them, and its own values, which may be newer."""
        recorder = self._recorder
        return (() if recorder is None else recorder.record.curves) + worker.log.curves(only_newest=True)

    def _gaps(self, worker: Worker) -> tuple[str, ...]:
        """Return why the job is not protected, as far as this rank knows."""
        recorder = self._recorder
        recorded = () if recorder is None else recorder.record.gaps  # from all ranks, as of their last statuses
        return *recorded, *worker.why_unprotected, *getattr(self._definition.watched, "gaps", list)()

    def _doubts(self, worker: Worker) -> list[str]:
        """Return the variables that are possibly not protected, as far as this rank knows."""
        recorder = self._recorder
        return sorted({*worker.doubts, *(() if recorder is None else recorder.doubts)})

    def _record_if_chosen(self, decision: Decision, begun: Event | None) -> None:
        if self._sources.config.watch and self._recording == self._sources.site.rank:
            self._recorder = Recorder(self._sources, self._sampler, decision, begun, self._observer.noticed)

    def recovered(self, recovered: Recovered) -> None:
        """Record a recovery or a move. If the rank that kept the record was lost, another rank continues the record."""
        decision = recovered.decision
        self._sampler.generation = decision.generation
        if self._recording not in decision.host_of:
            self._recording = recording_rank(self._sources.site, decision)
            self._record_if_chosen(decision, None)
        if self._recorder is not None:
            self._recorder.recovered(decision, self._observer.event_of(recovered))

    def checkpoint_written(self, name: Name, cost_s: float, nbytes: int) -> None:
        """Note that this rank has completed a checkpoint."""
        definition, position = self._definition, self._sources.position()
        where = definition.locate(name.boundary) or ""
        number = re.match(r"\w+ (\d+)", where)
        done = int(number[1]) if number else position.done
        if (steps := definition.steps_at(name.boundary)) is not None:
            done = steps
        event = Event(kind="checkpoint", at=time.time(), step=done, cost_s=cost_s, nbytes=nbytes, text=str(name))
        if number and where != f"{position.unit} {done}" and steps is not None:
            event = replace(event, where=where)
        self._sampler.note_checkpoint(event)
        if (recorder := self._recorder) is not None:
            recorder.hurry()

    def checkpoint_failed(self, why: str) -> None:
        """Note that this rank has abandoned a checkpoint."""
        self._sampler.note_checkpoint(Event(kind="checkpoint", at=time.time(), step=0, text=why), has_failed=True)

    def finishing(self) -> None:
        """Publish this rank's status after its last step, before any rank can leave the job."""
        self._over_at = time.time()
        self._sampler.tell()

    def on_end(self, ending: Ending) -> None:
        """Write a failure or a stop to the record at once.

        This may be called from any thread, because the process may be killed before the main thread learns of the end.
        """
        if ending.message and (recorder := self._recorder) is not None:
            self._over_at = time.time()
            self._sampler.tell()
            recorder.end(self._if_final(ending), self._sources.position())

    def close(self, ending: Ending | None = None, position: JobPosition | None = None) -> None:
        """Write the final record, and show how the job has spent its time. Idempotent."""
        self._sampler.close()
        recorder, self._recorder = self._recorder, None
        if recorder is not None:
            is_read = self._over_at < math.inf and self._observer.uses_final_record(recorder.record)
            since = self._over_at - 1.2 * TELL_S if is_read else 0.0
            recorder.end(ending and self._if_final(ending), position or self._sources.position(), since)
            recorder.close()
            self._observer.closed(recorder.record, recorder.kept_at)
        if ending is not None and ending.status == STOPPED_EARLY and self._sources.config.watch:
            with suppress(TaskgraphError):
                self._leave_together(has_record=recorder is not None)

    def _leave_together(self, *, has_record: bool) -> None:
        """Wait until a stopped job's final record is written, since the launcher kills all ranks when one exits."""
        coordinator, has_etcd, until = self._sources.coordinator, self._sources.has_etcd, time.monotonic() + _CLOSE_S
        if has_record and has_etcd():
            coordinator.write({CLOSED: b""})
        while not has_record and has_etcd() and time.monotonic() < until and not coordinator.read(CLOSED):
            time.sleep(0.05 + len(self._decision.live) / _READS_PER_S)

    def _if_final(self, ending: Ending) -> Ending | None:
        """Return `ending` if it ends the run, or None if the supervisor will relaunch the job."""
        return None if ending.lost and self._sources.site.attempt is not None else ending


def _how_it_begins(sources: Sources, decision: Decision) -> Event | None:
    """Return the record's event for the relaunch or resume that begins this attempt, or None for a fresh start.

    The event carries the time at which the job was last seen running, and the step that it had reached.
    """
    attempt, ledger = sources.site.attempt, sources.ledger
    details = ("boundary", str(decision.boundary)), ("why", decision.why)
    event = Event(kind="resume", at=ledger.alive_at or time.time(), step=ledger.steps or 0, details=details)
    if attempt is not None and attempt.has_begun_before():
        event = replace(event, details=(("relaunch", str(attempt.number)), *details))
        if cause := attempt.cause:
            return replace(event, kind="failure", text=cause)
        return replace(event, kind="relaunch", text=f"the job was relaunched on {len(decision.live)} ranks")
    return None if decision.checkpoint is None else replace(event, text=f"from checkpoint {decision.checkpoint}")
