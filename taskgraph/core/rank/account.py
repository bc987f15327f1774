"""Track what failures cost a run, and send heartbeats to the supervisor.

The *ledger* (`Ledger`) counts a run's failures and estimates the time that they have cost, from the rate at which
epochs or loop steps finish. Every rank keeps one, because any rank may be the survivor that prints the summary. One
rank on the supervisor's machine also sends the ledger and the job's position to the supervisor in a periodic heartbeat
(`Pulse`). The next attempt continues with the ledger from the last heartbeat.
"""

from __future__ import annotations

import math
import os
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from taskgraph.config import Config
from taskgraph.core.engine.sidecar.periodic import TICK_S
from taskgraph.core.engine.site import Site, from_all
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.lost_time import Ledger
from taskgraph.core.protocol.moves import expected_relief
from taskgraph.core.protocol.placement import workers_among
from taskgraph.core.protocol.pulse import JobPosition, OwnProgress, Pulse
from taskgraph.core.system.survival import survives

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

PULSE_S = 0.25
"""The interval between heartbeats to the supervisor, in seconds."""
_END_S = 10.0
"""How long a launcher without ULFM may take to end a job after a death, in seconds."""


def load_in(decision: Decision, config: Config) -> int:
    """Return the number of tasks on the busiest rank.

    If the tasks have weights, their actual numbers say nothing about the work, so this assumes equal tasks that are
    spread evenly.
    """
    if not decision.weights:
        return decision.layout.load
    workers = workers_among(len(decision.live), config.backups_on(decision.ranks_of), config.placement)
    return -(-config.num_tasks // workers)


def open_ledger(communicator: Intracomm, config: Config, site: Site, decision: Decision) -> tuple[Ledger, int]:
    """Return the ledger from earlier attempts, or a new one, and the crowding. All ranks call this together.

    The crowding is the largest number of ranks that share one launcher slot.
    """
    attempt = site.attempt
    reads_supervisor_files = attempt is not None and site.index == 0 and attempt.supervisor() is not None
    own = (attempt.ledger_so_far(), attempt.crowding) if attempt is not None and reads_supervisor_files else None
    ledger, crowding = next(filter(None, from_all(communicator, own)), (None, 1)) if attempt else (None, 1)
    load = load_in(decision, config) * crowding
    if ledger is None:
        return Ledger(load, load, at=time.time()), crowding
    ledger.relaunch(time.time(), load)
    return ledger, crowding


class Account:
    """The sidecar's periodic task that records the job's progress in the ledger, and sends the heartbeats.

    Parameters
    ----------
    crowding
        The largest number of ranks that share one launcher slot.
    position
        Returns the current position of this rank's tasks.
    own_progress
        `Observer.own_progress`.
    """

    needs_etcd = False

    def __init__(
        self,
        config: Config,
        site: Site,
        decision: Decision,
        ledger: Ledger,
        crowding: int,
        position: Callable[[], JobPosition],
        own_progress: Callable[[int], OwnProgress | None],
    ) -> None:
        self._config, self._site, self._crowding, self._position = config, site, crowding, position
        self._own_progress = own_progress
        self.ledger = ledger
        self._lock = threading.Lock()
        self._began_at: float | None = None
        self._recovered_at = -math.inf
        self._last_seen = JobPosition("step", 0, is_in_loop=False)
        self._supervisor_is_local = site.attempt is not None and site.attempt.supervisor() is not None
        self._beats = 0
        self._adopt(decision)

    def _adopt(self, decision: Decision) -> None:
        self._decision, layout, machines = decision, decision.layout, self._site.machines
        here = [rank for rank in decision.live if machines[rank] == machines[self._site.rank]]
        self._is_sender = self._supervisor_is_local and self._site.rank == next(
            filter(layout.primaries_of, here), here[0]
        )
        self._has_copies = self._is_sender and all(len(decision.hosts_of(tasks[0])) > 1 for tasks, _ in layout.runs)
        relief = expected_relief(decision) if self._is_sender and self._config.moves_tasks else None
        self._load_after_move = None if relief is None else max(Counter(relief).values()) * self._crowding

    def resumed(self, decision: Decision, since: float) -> None:
        """Record a recovery or a move. `since` is the time at which the interrupted epoch began."""
        with self._lock:
            load = load_in(decision, self._config) * self._crowding
            if decision.is_move:
                if self.ledger.failures and load < self.ledger.load:
                    self.ledger.interrupt(time.time(), load, since)
                self._adopt(decision)
                return
            self._recovered_at = time.monotonic()
            self.ledger.failures += 1
            self.ledger.lost_ranks += [rank for rank in self._decision.live if rank not in decision.host_of]
            self.ledger.interrupt(time.time(), load, since)
            self._adopt(decision)
            if self._is_sender:  # report at once: the job runs more slowly until the supervisor replaces the ranks
                self._send_heartbeat(self._last_seen)

    def beat(self) -> None:
        """Record progress that the position of this rank does not show."""
        self._beats += 1

    def paused(self, seconds: float) -> None:
        """Record that the latest recovery has stopped the job for `seconds`."""
        with self._lock:
            self.ledger.pause(seconds)

    def run(self, coordinator: Coordinator, now: float) -> float:
        """Record the progress, and send a heartbeat if this rank is the sender. Return the time until the next call."""
        with self._lock:
            position = self._position()
            if position.is_in_loop:
                self._note(position)
            self._last_seen = position
            if self._is_sender:
                self._send_heartbeat(position)
        return PULSE_S if self._is_sender or self._decision.layout.primary(0) == self._site.rank else TICK_S

    def close(self, position: JobPosition) -> Ledger:
        """Return the ledger at the end of the job, which has reached `position`.

        The timing of the final steps includes the code after the loop. They are therefore recorded only if no progress
        has been recorded since the last recovery.
        """
        with self._lock:
            if position.done and self.ledger.interrupted_at is not None:
                self.ledger.note(time.time(), position.earlier + position.done, self.ledger.loop)
            return self.ledger

    def finish(self, coordinator: Coordinator) -> None:
        """Do nothing."""

    def _note(self, position: JobPosition) -> None:
        now = time.time()
        self._began_at = self._began_at or now
        self.ledger.note(now, position.earlier + position.done, position.earlier)

    def _send_heartbeat(self, position: JobPosition) -> None:
        config, decision, attempt = self._config, self._decision, self._site.attempt
        assert attempt is not None
        self.ledger.alive_at = time.time()
        pulse = Pulse(
            attempt=attempt.number,
            position=replace(position, beats=position.beats + self._beats),
            own_progress=self._own_progress(position.done),
            began_at=self._began_at,
            tasks=config.num_tasks,
            ranks=len(decision.live),
            hosts=list(decision.ranks_of),
            ledger=self.ledger,
            ranks_per_worker=1 + config.backups_on(self._site.hosts) if config.placement == "dedicated" else 1,
            needs=config.needs,
            has_copies=self._has_copies,
            load_after_move=self._load_after_move,
            expects_end=not survives(os.environ) and time.monotonic() < self._recovered_at + _END_S,
        )
        attempt.tell(pulse)
