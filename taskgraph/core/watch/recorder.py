"""Keep the record of the run, on one rank: gather it, write it to its places, and take commands from there."""

from __future__ import annotations

import logging
import math
import shlex
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from os import environ
from typing import get_args

from taskgraph.config import Config
from taskgraph.core.checkpoints.place import locate
from taskgraph.core.engine.site import Site
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import STOPPED_EARLY, Ending
from taskgraph.core.protocol.lost_time import Ledger
from taskgraph.core.protocol.pulse import JobPosition
from taskgraph.core.protocol.snapshot_plan import SnapshotPlan
from taskgraph.core.record.commands import WATCHED_S, Verb
from taskgraph.core.record.format import decode, dumps, encode
from taskgraph.core.record.journal import Journal
from taskgraph.core.record.model import Carried, Event, Kind, Record, State
from taskgraph.core.record.status import Status
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.watch.commands import carry_out
from taskgraph.core.watch.gathering import ANSWER_S, Gathering
from taskgraph.core.watch.outlet import Outlet
from taskgraph.core.watch.places import HOST, open_live_place
from taskgraph.core.watch.record_place import RecordPlace
from taskgraph.core.watch.sampler import Sampler
from taskgraph.data_classes import dataclass
from taskgraph.errors import TaskgraphError
from taskgraph.ids import Epoch
from taskgraph.texts import shown_words

log = logging.getLogger(__name__)

LOOK_S = 0.25
POINT_S = 1.0
WORK_PER_COST, WORK_PER_COST_WATCHED = 500, 50
"""The shortest time between two records, as a multiple of the cost of one. This rank must not become a straggler."""
_LAST_S = 5.0
_RECOVERY_S = 0.05
"""How long the record waits after a recovery, in seconds. Writing it holds the GIL, which the first epoch needs."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sources:
    """What a recorder knows of the job. Any thread may call the functions.

    Attributes
    ----------
    reached
        Returns the epoch that this rank is in, and since when.
    plan
        Returns the boundaries with a snapshot.
    """

    config: Config
    kind: Kind
    site: Site
    directory: HostDir
    coordinator: Coordinator
    has_etcd: Callable[[], bool]
    position: Callable[[], JobPosition]
    reached: Callable[[], tuple[Epoch, float] | None]
    ledger: Ledger
    plan: Callable[[], SnapshotPlan]


class Recorder:
    """A thread that keeps the record from now on.

    Parameters
    ----------
    decision
        The current one.
    begun
        How this attempt has begun, if not afresh: a relaunch or a resume. It is over when the job is back at its steps,
        and its time and step are those at which the job was last seen.
    noticed
        Called with a long boundary.
    """

    def __init__(
        self,
        sources: Sources,
        sampler: Sampler,
        decision: Decision,
        begun: Event | None,
        noticed: Callable[[Event, Record], None],
    ) -> None:
        self._sources, self._sampler, self._noticed = sources, sampler, noticed
        self._decision, self._begun = decision, begun
        self._adopted: Decision | None = None
        site, config = sources.site, sources.config
        self._gathering = Gathering(sources.directory, site.host, sources.coordinator, sources.has_etcd)
        self._run_id = site.attempt_id if site.attempt is None else site.attempt.run_id
        self._journal = Journal(self._fresh())
        self.doubts: frozenset[str] = frozenset()
        """The `Status.doubts` of all ranks, including those that have died since."""
        self._events: deque[Event] = deque()
        self._watched_until = -math.inf
        self._news = threading.Event()
        self._is_urgent = False
        self._calm_at = 0.0
        self._ends: deque[Callable[[], None]] = deque()
        self._is_closing = False
        self._live = open_live_place(sources.directory, site.attempt)
        kept = None if config.record is None else RecordPlace.at(config.record, config.name)
        store = None if config.given_checkpoint is None else RecordPlace.of_job(config.given_checkpoint, config.name)
        is_one = kept is not None and store is not None and kept.is_same(store)
        self._outlets = [Outlet(store, self._serve, is_kept=is_one)] if store is not None else []
        self._outlets += [Outlet(kept, self._serve, is_kept=True)] if kept is not None and not is_one else []
        self._thread = threading.Thread(target=self._run, name="taskgraph-recorder", daemon=True)
        self._thread.start()

    @property
    def record(self) -> Record:
        """The record as it is now."""
        return self._journal.record

    @property
    def kept_at(self) -> str | None:
        """Where the record has been written because the user has asked for it, or None."""
        return next((str(one.place) for one in self._outlets if one.is_kept and one.has_all), None)

    def recovered(self, decision: Decision, event: Event | None) -> None:
        """Note that the job goes on after a failure or a move."""
        self._decision = decision
        self._events.extend([] if event is None else [event])
        self._calm_at = time.monotonic() + _RECOVERY_S
        self.hurry()

    def hurry(self) -> None:
        """Write the record to all places now."""
        self._is_urgent = True
        self._news.set()

    def end(self, ending: Ending | None, position: JobPosition, since: float = 0.0) -> None:
        """Begin to write the last record.

        Parameters
        ----------
        ending
            None: the run is not over.
        since
            Wait a moment until the other hosts have told something after this time. 0: nobody will read it.
        """
        self._ends.append(partial(self._finish, ending, position, since))
        self._news.set()

    def close(self) -> None:
        """Wait until the last record is at its places, but not for long."""
        self._is_closing = True
        self._news.set()
        self._thread.join(_LAST_S)
        for outlet in self._outlets:
            outlet.close(is_finished=self.record.state == "finished")

    # ---- in its thread ----

    def _run(self) -> None:
        try:
            self._journal = Journal(self.record, self._earlier())
            self._journal.note_snapshots(self._sources.plan().count(self._decision.boundary), time.time())
            with suppress(TaskgraphError):
                self._live.write(str(self._sources.directory.path).encode(), HOST)
            self._keep()
            while self._ends or not self._is_closing:
                if self._ends:
                    self._ends.popleft()()
                else:
                    self._wait(LOOK_S)
        except Exception:
            log.exception("internal error while keeping the record; the job continues")

    def _wait(self, seconds: float) -> None:
        self._news.wait(seconds)
        self._news.clear()

    def _keep(self) -> None:
        """Keep the record up to date until the job ends."""
        began = point_at = written_at = time.monotonic()
        cost_s, last_s, again_at = 0.0, 0.0, math.inf
        while not self._ends:
            if (left_s := self._calm_at - time.monotonic()) > 0:
                self._wait(left_s)
                continue
            with suppress(TaskgraphError):  # the directory is gone, and the job is about to end
                self._serve(self._live)
            now, is_urgent, self._is_urgent = time.monotonic(), self._is_urgent, False
            is_watched, position, hosts = now < self._watched_until, self._sources.position(), self._decision.ranks_of
            if is_urgent or now >= point_at or (self._begun is not None and position.is_in_loop):
                point_at = now + min(now - began, POINT_S) - LOOK_S / 2
                self._advance(position)
                due = min(written_at + cost_s * (WORK_PER_COST_WATCHED if is_watched else WORK_PER_COST), again_at)
                if is_urgent or now >= due - ANSWER_S - POINT_S:
                    self._gathering.ask(hosts, is_watched=is_watched)
                if is_urgent or now >= due:
                    written_at, again_at, cpu_s = now, now + ANSWER_S if is_urgent else math.inf, time.thread_time()
                    self._take_in(self._gathering.gather(hosts))
                    self._gathering.share(self._write(is_urgent=is_urgent or is_watched))
                    took_s = time.thread_time() - cpu_s
                    cost_s, last_s = (
                        min(took_s, last_s),
                        took_s,
                    )  # the first one, and one with a collection, take longer
            self._wait(LOOK_S if self._begun is None else LOOK_S / 5)

    def _fresh(self) -> Record:
        sources, now = self._sources, time.time()
        config = sources.config
        return Record(
            name=config.name,
            id=self._run_id,
            kind=sources.kind,
            command=shlex.join([*map(str, sys.argv[:1]), *shown_words(sys.argv[1:])])[:1000],
            began_at=now,
            written_at=now,
            position=sources.position(),
            num_tasks=config.num_tasks,
            checkpoint="" if config.checkpoint is None else locate(config.checkpoint, environ).absolute,
            carried=Carried(self._run_id, sources.site.attempt_id),
        )

    def _earlier(self) -> Record | None:
        """Return the newest record of this run, or else that of the run whose checkpoint it resumes from."""
        if self._begun is None and self._decision.is_first:
            return None
        found = sorted(self._candidates(), key=lambda one: (one.carried.run == self._run_id, one.written_at))
        is_resumed = self._begun is not None and self._begun.kind == "resume"
        return found[-1] if found and (is_resumed or found[-1].carried.run == self._run_id) else None

    def _candidates(self) -> Iterator[Record]:
        for read in (self._live.read, self._gathering.shared, *(outlet.place.read for outlet in self._outlets)):
            with suppress(TaskgraphError):
                if (content := read()) is not None and (record := decode(content)).name == self._sources.config.name:
                    yield record

    def _advance(self, position: JobPosition, *, is_last: bool = False) -> None:
        journal, sources, now = self._journal, self._sources, time.time()
        if self._adopted is not self._decision:
            self._adopted = self._decision
            journal.adopt(self._adopted)
        if self._begun is not None and (position.is_in_loop or is_last):
            begun, self._begun = self._begun, None
            details = (*begun.details, ("reached", str(begun.step - position.earlier))) if begun.step else begun.details
            begun = replace(begun, step=position.done, where=position.where, details=details)
            journal.add(replace(begun, at=now, cost_s=max(now - begun.at, 0.0)))
        while self._events:
            journal.add(self._events.popleft())
        journal.advance(now, position, sources.ledger)
        epoch, since = sources.reached() or (self._decision.boundary, now)
        journal.note_snapshots(sources.plan().count(epoch), since)
        if (boundary := self._sampler.take_boundary()) is not None and journal.add(boundary):
            self._sampler.tell()
            self._take_in(self._gathering.gather(self._decision.ranks_of))  # for the variables
            self._noticed(boundary, journal.record)

    def _take_in(self, status: Status) -> None:
        self.doubts = self.doubts.union(status.doubts)
        if (boundary := self._journal.take_in(status)) is not None:
            self._noticed(boundary, self._journal.record)

    def _write(self, *, is_urgent: bool) -> bytes:
        content = encode(self._journal.record)
        with suppress(TaskgraphError):
            self._live.write(content)
        for outlet in self._outlets:
            outlet.offer(content, is_urgent=is_urgent)
        return content

    def _finish(self, ending: Ending | None, position: JobPosition, since: float) -> None:
        self._advance(position, is_last=True)
        self._take_in(self._gathering.gather_last(self._decision.ranks_of, since))
        if ending is not None:
            self._journal.end(_state_after(ending), ending.describe() if ending.message else "")
        self._write(is_urgent=bool(ending and ending.message))

    # ---- in the thread of each place ----

    def _serve(self, place: RecordPlace) -> None:
        for number, content in place.take_requests(self._run_id):
            was_watched, self._watched_until = time.monotonic() < self._watched_until, time.monotonic() + WATCHED_S
            if not was_watched:
                self.hurry()
            verb: Verb = next((one for one in get_args(Verb) if one.encode() == content), "watch")
            if verb != "watch":
                answer = carry_out(verb, self.record, self._sources.coordinator, self._sources.site.rank)
                place.answer(number, dumps(answer))


def _state_after(ending: Ending) -> State:
    if not ending.message:
        return "finished"
    return "stopped" if ending.status == STOPPED_EARLY else "failed"
