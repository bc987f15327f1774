"""The checkpoint thread of a rank: it writes files from the snapshots in shared memory.

A slow or missing store delays only this thread. The main thread only reports which generation it has adopted, and the
sidecar only passes on events from etcd. The host keeps the snapshots of the requested boundary until its checkpoint is
complete, or another one is requested. They are read once that boundary is safe.

A job without snapshots in memory lends its live state instead (`taskgraph.core.checkpoints.live_writer`).
"""

from __future__ import annotations

import logging
import math
import signal
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import astuple

from taskgraph.config import Config
from taskgraph.core.checkpoints import final_state
from taskgraph.core.checkpoints.arrivals import Arrivals
from taskgraph.core.checkpoints.blocks import PIECE_BYTES
from taskgraph.core.checkpoints.deadline import DEADLINE
from taskgraph.core.checkpoints.default_folder import DEFAULT_FOLDER, saves_work
from taskgraph.core.checkpoints.heartbeat import HeartbeatWriter
from taskgraph.core.checkpoints.live_writer import LiveWriter
from taskgraph.core.checkpoints.rounds import CheckpointRounds, first_wanted
from taskgraph.core.checkpoints.schedule import END_S, JOIN_S, NOT_FINAL, POLL_S
from taskgraph.core.checkpoints.stop_signals import PENDING_STOP, StopSignals
from taskgraph.core.checkpoints.task_files import TaskFiles, record_callbacks
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.history import History
from taskgraph.core.protocol.pacing import PREFERRED_S
from taskgraph.core.protocol.stopping import Amend, StopRequested, after_signal, in_turn, saved_before_error
from taskgraph.core.snapshots.commit_record import CommitRecords
from taskgraph.core.snapshots.records import EpochRecords
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.tasks.callbacks import CallbackProgress
from taskgraph.errors import CheckpointError, CoordinatorError
from taskgraph.ids import Epoch, Rank, TaskId
from taskgraph.texts import without_login

log = logging.getLogger(__name__)

_LOOK_S = 1.0
"""How often the thread looks at the time limit and at the rank's subprocesses, in seconds."""


class CheckpointThread:
    """Writes the checkpoint files of one rank's tasks, in a thread of its own.

    Parameters
    ----------
    run
        Identity of the run.
    slots, commits
        The slots and the commit records of the host.
    coordinator
        The connection of this rank to etcd.
    files
        Writes the files.
    rounds
        Runs the rounds of checkpoints, if this rank is the root.
    heartbeat
        Shows in the store that the run is alive, if this rank is the root.

    Attributes
    ----------
    live
        Writes the checkpoints if the snapshots of the job are on disk.
    """

    def __init__(
        self,
        config: Config,
        run: str,
        rank: Rank,
        slots: SlotDir,
        commits: CommitRecords,
        coordinator: Coordinator,
        files: TaskFiles,
        rounds: CheckpointRounds,
        heartbeat: HeartbeatWriter,
    ) -> None:
        self._config = config
        self._run = run
        self._rank = rank
        self._slots = slots
        self._commits = commits
        self._coordinator = coordinator
        self._files = files
        files.is_needed = lambda: self.unwritten() is not None
        self._rounds = rounds
        self._heartbeat = heartbeat
        self._changing = threading.Lock()
        self._news = threading.Event()
        self.live = LiveWriter(config, run, rank, files, rounds, self._wake)
        self._decision: Decision | None = None
        self._history: History = {}
        self._restoring: tuple[Decision, History] | None = None
        self._save_generation = -1
        self._requested: etcd_keys.CheckpointWanted | None = None
        self._wanted: etcd_keys.CheckpointWanted | None = None
        self._written: etcd_keys.CheckpointWanted | None = None
        self._whole: Name | None = None
        self._reports: deque[etcd_keys.CheckpointFailed | StopRequested | etcd_keys.SaveRequested] = deque()
        self._complete = rounds.catalog.newest
        self._failed: etcd_keys.CheckpointFailed | None = None
        self._writing_s = 0.0
        self._discard_epoch: Callable[[], None] = lambda: None
        self._signals = StopSignals(self._request_stop)
        self._stop_request: StopRequested | None = None
        self._last_stop: StopRequested | None = None
        self._stops_requested = 0
        self._callbacks = CallbackProgress()
        self._recording: EpochRecords | None = None
        self._awaits_record: tuple[etcd_keys.SettleRequested | None, float] = None, 0.0
        self._to_settle: etcd_keys.SettleRequested | None = None
        self._answered: tuple[etcd_keys.SettleRequested, bool] | None = None
        self._is_asked = self._closing = False
        self._finished = self._was_shut_down = False
        self._moved_at = math.inf
        self._thread = threading.Thread(target=self._run_thread, name="taskgraph-checkpoints", daemon=True)

    def _wake(self) -> None:
        self._news.set()

    # ---- called by the main thread ----

    def start(
        self,
        ask_end: Callable[[Ending], object],
        on_written: Callable[[Name, float, int], None] = lambda name, cost_s, nbytes: None,
        on_failed: Callable[[str], None] = lambda why: None,
    ) -> None:
        """Start the thread.

        Parameters
        ----------
        ask_end
            Ends the job. Called after a signal, when there is a checkpoint from which the next run can resume.
        on_written, on_failed
            As in `ProgramWishes`.
        """
        wishes = self._rounds.wishes
        wishes.ask_end, wishes.on_written, wishes.on_failed = ask_end, on_written, on_failed
        self._signals.open()  # first, so that no signal is left for a later job
        if (pending := PENDING_STOP.take(self._rank)) is not None:
            self._stop_request = self._last_stop = pending
            self._stops_requested = pending.count
        self._thread.start()

    def restoring(self, decision: Decision, history: History) -> None:
        """Note that the rank builds its tasks. If that fails on any rank, the snapshots are written without them."""
        with self._changing:
            self._restoring = decision, history
            self._adopt_to_save()

    def _adopt_to_save(self) -> None:
        if self._restoring is not None and self._restoring[0].generation == self._save_generation:
            self._enter(*self._restoring)

    def adopted(self, decision: Decision, history: History) -> None:
        """Note that the rank has adopted a generation. Requests of earlier generations are void."""
        self._rounds.gate.entered()
        with self._changing:
            self._restoring = None
            self._enter(decision, history)
        if self._is_root:
            self._heartbeat.mark_begun()

    def _enter(self, decision: Decision, history: History) -> None:
        has_lost_host = self._decision is not None and len(decision.ranks_of) < len(self._decision.ranks_of)
        if has_lost_host and not self._rounds.wishes.is_on_disk:
            self.save_soon()  # the job has fewer copies now, and Slurm may end it for the lost host
        self._decision, self._history = decision, history
        requested = self._requested
        is_current = requested is not None and requested.generation == decision.generation
        first = None if self._rounds.wishes.is_on_disk else first_wanted(decision, self._config)
        self._want(requested if is_current else first)
        self._news.set()

    def follow(self, callbacks: CallbackProgress, discard_epoch: Callable[[], None], recording: EpochRecords) -> None:
        """Connect to the worker. `discard_epoch` prevents the commit of an epoch that a signal may have damaged."""
        self._callbacks, self._discard_epoch, self._recording = callbacks, discard_epoch, recording
        if self._last_stop is not None:
            recording.hurry()

    def unwritten(self) -> Epoch | None:
        """Return the boundary whose files this rank has yet to write, or None."""
        wanted = self._wanted
        return None if wanted is None or wanted == self._written else wanted.boundary

    def amend_stops(self, amend: Amend) -> None:
        """See `Requests`."""
        self._rounds.wishes.amend = in_turn(self._rounds.wishes.amend, amend)

    def before_each(self, prepare: Callable[[], None]) -> None:
        """See `Requests`."""
        self._files.before_write.append(prepare)

    def ask(self, boundary: Epoch, *, goes_on: bool = False) -> None:
        """See `Requests`."""
        if goes_on:
            self._rounds.gate.let_pass(boundary)
        self._rounds.wishes.boundary = boundary
        self._news.set()

    def has(self, boundary: Epoch) -> bool:
        """See `Requests`."""
        return self._complete is not None and self._complete.boundary >= boundary

    def stop(self, why: str) -> None:
        """See `Requests`."""
        self._stop_request = StopRequested(self._rank, why, wait_s=0.0)
        self._news.set()

    def save_before_error(self, is_current: Callable[[], bool]) -> str | None:
        """Wait for a checkpoint of the last boundary, because an error of this rank is about to end the job.

        Parameters
        ----------
        is_current
            Returns False once the job has ended, or this generation is over.

        Returns
        -------
        str or None
            What the user has to know of the checkpoint. None: there was nothing to save.
        """
        if self._rounds.wishes.is_on_disk:  # the error has left the live state between two boundaries
            return self._complete and saved_before_error(self._complete, self._rounds.locate)
        commit_point, _ = self._commits.read()
        decision, boundary = self._decision, self._rounds.gate.last
        if self._restoring is not None:
            decision, boundary = self._restoring[0], self._restoring[0].boundary
        if decision is None or boundary is None or commit_point.end_boundary >= 0 or not saves_work(self._config):
            return None
        asked = etcd_keys.SaveRequested(max(boundary, commit_point.safe), decision.generation)
        if asked.boundary == 0:
            return None
        write = etcd_keys.request_save(asked)
        try:
            self._coordinator.write(write.entries, absent=write.absent)
        except CoordinatorError as error:
            return f"the last state was not saved: {error}"
        return self._wait_until_saved(asked, is_current)

    def _wait_until_saved(self, asked: etcd_keys.SaveRequested, is_current: Callable[[], bool]) -> str | None:
        self._moved_at = time.monotonic()
        while is_current():
            complete, failed = self._complete, self._failed
            if complete is not None and complete.boundary >= asked.boundary:
                return saved_before_error(complete, self._rounds.locate)
            if failed is not None and failed.why and (failed.boundary, failed.generation) == astuple(asked):
                return f"the last state was not saved: {failed.why}"
            # The other ranks have about as much to write as this one.
            if time.monotonic() > self._moved_at + END_S + 3 * self._writing_s:
                place = without_login(str(self._config.checkpoint))
                return f"the last state was not saved: it was not written to {place} in time"
            time.sleep(POLL_S)
        return None

    def close(self, *, finished: bool, was_shut_down: bool = False) -> None:
        """End the thread. If the job has finished, write its final state first, unless the store does not answer."""
        self._moved_at = time.monotonic()
        self._finished, self._was_shut_down, self._closing = finished, was_shut_down, True
        self._news.set()
        with closing(self._signals):  # only then: a signal must not cut the final state short
            while self._thread.is_alive() and self._is_patient():
                self._thread.join(JOIN_S)
        if finished:
            PENDING_STOP.leave(self._last_stop)
        if self._thread.is_alive() and self._is_root:
            log.warning(
                "%s did not respond at the end of the job%s",
                self._heartbeat.store.url,
                ": the next run of this job may resume from its last checkpoint" if finished else "",
            )

    def _is_patient(self) -> bool:
        """Return True if the store has made progress recently."""
        return time.monotonic() - self._moved_at < END_S

    def _moves(self) -> bool:
        """Note that the store makes progress. Return False if the end of the job no longer waits for it."""
        is_patient = self._is_patient()
        if is_patient:
            self._moved_at = time.monotonic()
        return is_patient

    # ---- called by the sidecar ----

    def on_event(self, event: etcd_keys.Checkpoints) -> None:
        """Handle an event from etcd that concerns checkpoints."""
        match event:
            case etcd_keys.CheckpointWanted():
                with self._changing:
                    self._requested = event
                    if self._decision is not None and event.generation == self._decision.generation:
                        self._want(event)
                if self._recording is not None and self._config.checkpoint_every == "auto":
                    self._recording.hurry(event.boundary)
            case etcd_keys.CheckpointComplete():
                self._complete = event.name
                with self._changing:
                    if self._slots.held_back == event.name.boundary:
                        self._slots.hold_back(-1)
            case etcd_keys.CheckpointFailed():
                self._failed = event
                self._reports.append(event)
            case etcd_keys.SaveRequested():
                with self._changing:
                    self._save_generation = event.generation
                    self._adopt_to_save()
                self._reports.append(event)
            case StopRequested():
                self._last_stop = event
                DEFAULT_FOLDER.note_stop()
                if self._recording is not None:
                    self._recording.hurry()
                self._reports.append(event)
            case etcd_keys.SettleRequested():
                self._to_settle = event
        self._news.set()

    def save_soon(self) -> None:
        """Write a checkpoint of the next boundary. Each rank may be asked for that, and the root acts on it."""
        self._is_asked = True
        self._news.set()

    def _want(self, wanted: etcd_keys.CheckpointWanted | None) -> None:
        self._wanted = wanted
        self._slots.hold_back(-1 if wanted is None else wanted.boundary)

    # ---- in the checkpoint thread ----

    def _run_thread(self) -> None:
        wait_s = math.inf
        while not self._closing:
            self._news.wait(min(wait_s, _LOOK_S))
            self._news.clear()
            self._signals.note_epoch(self._rounds.progress())
            try:
                DEFAULT_FOLDER.open_if_due()
                wait_s = self.run_once()
            except Exception:  # an error here must not end the job
                log.exception("internal error while writing checkpoints; the job continues")
                self._rounds.gate.open()
                self._news.wait(0.0 if self._closing else 60.0)
        self.live.write_marks()
        is_new = self._finished and not self._rounds.catalog.is_over
        if is_new and self._decision is not None and DEFAULT_FOLDER.keeps_final_state(self._config):
            self._write_end(self._decision)

    @property
    def _is_root(self) -> bool:
        return self._decision is not None and self._decision.live[0] == self._rank

    def run_once(self) -> float:
        """Do what is due. Return the number of seconds until the next call is needed, if no event arrives before."""
        with self._changing:
            decision, history, wanted = self._decision, self._history, self._wanted
            if is_asked := self._is_asked and decision is not None:
                self._is_asked = False
        if decision is None or self._closing:
            return math.inf
        wait_s = math.inf if self._stop_request is None else self._send_stop_request(self._stop_request)
        self.live.run_once()
        if (asked := self._to_settle) is not None and asked.generation == decision.generation:
            wait_s = min(wait_s, self._settle(asked, decision))
        if decision.live[0] == self._rank:  # before the write, so that the measured cost of a checkpoint includes it
            self._rounds.enter(decision)
            if is_asked or self._is_warned():
                self._rounds.hurry()
            while self._reports and self._save_generation <= decision.generation:  # else a request would be dropped
                self._rounds.on_report(self._reports.popleft())
            wait_s = min(wait_s, self._rounds.run_once(history, self._commits.read()[0]))
        if wanted is not None and wanted != self._written:
            wait_s = min(wait_s, self._write(decision, wanted))
        if (name := self._complete) is not None and name == self._whole and name.generation == decision.generation:
            self._files.add_records(name, decision.layout.primaries_of(self._rank))
        return wait_s

    def _has_last_record(self, asked: etcd_keys.SettleRequested, decision: Decision) -> bool:
        """Let a stopping job record the epoch after its checkpoint. Return False while that is worth waiting for."""
        recording, boundary, gate, now = self._recording, asked.name.boundary, self._rounds.gate, time.monotonic()
        if recording is not None and self._awaits_record[0] != asked:
            # Without the root, which waits at the gate, the other ranks may not get through the epoch.
            is_run = (gate.waiting if self._is_root else gate.begun) == boundary and recording.may_run_last(boundary)
            self._awaits_record = asked, now + PREFERRED_S * (is_run and self._stops_requested < 2)
            if self._is_root and now < self._awaits_record[1]:
                recording.last = boundary
                gate.let_pass(boundary)
        if recording is not None and recording.recorded < boundary and now < self._awaits_record[1]:
            return False
        self._files.add_records(asked.name, decision.layout.primaries_of(self._rank))
        return True

    def _settle(self, asked: etcd_keys.SettleRequested, decision: Decision) -> float:
        """End the callbacks of this rank, and answer the root (`root_stop`). Return when to look again."""
        if self._answered == (asked, True):
            return math.inf
        is_settled = self._callbacks.halt(asked.generation)
        if is_settled and not self._has_last_record(asked, decision):
            return POLL_S
        if self._answered != (asked, is_settled):  # also during a callback, which may outlast the job
            record_callbacks(self._heartbeat.store, asked.name, self._callbacks, self._files.before_write)
            with suppress(CoordinatorError):
                self._coordinator.write(etcd_keys.answer_settling(asked, self._rank, is_settled=is_settled).entries)
                self._answered = asked, is_settled
        return POLL_S

    def _is_warned(self) -> bool:
        """Return True once after Slurm has signalled the sweeper of this host, as at the start of a grace time."""
        with suppress(OSError):
            HostDir(self._slots.path.parent).warning.unlink()
            DEADLINE.ask_again()
            return True
        return False

    def _write(self, decision: Decision, wanted: etcd_keys.CheckpointWanted) -> float:
        """Write the files of this rank's tasks, once the boundary is safe."""
        commit_point, _ = self._commits.read()
        is_current = commit_point.generation == wanted.generation
        is_safe = is_current and commit_point.safe >= wanted.boundary
        tasks = decision.layout.primaries_of(self._rank)
        if not is_safe and not (wanted.at_once and self._files.are_whole(wanted.boundary, tasks)):
            return POLL_S
        began = time.monotonic()
        name = Name(wanted.boundary, self._run, wanted.generation)
        if name == self._whole and self._still_has(name, tasks):  # the root may have taken the sizes of these files
            self._written = wanted
            return 0.0
        why = self._write_files(name, wanted.base, decision, lambda: self._is_wanted(wanted))
        self._written, self._writing_s = wanted, time.monotonic() - began
        self._whole = name if why is None else None
        if why is not None and self._is_wanted(wanted):
            log.info("rank=%d boundary=%d is not written: %s", self._rank, wanted.boundary, why or "it is gone")
            self._rounds.report(etcd_keys.CheckpointFailed(wanted.boundary, wanted.generation, self._rank, why))
        return 0.0

    def _still_has(self, name: Name, tasks: Sequence[TaskId]) -> bool:
        """Return False if the root has given a checkpoint up, and removed the files of this rank."""
        with suppress(CheckpointError):
            return not tasks or bool(self._heartbeat.store.arrived(name, tasks[:1], has_base=True))
        return False

    def _write_files(
        self, name: Name, base: Name | None, decision: Decision, may_go_on: Callable[[], bool]
    ) -> str | None:
        """Write the files of this rank's tasks. Return None, or why it failed: empty if the snapshots are gone."""
        try:
            self._files.prepare(name)
            tasks = decision.layout.primaries_of(self._rank)
            of_host = decision.tasks_on(decision.host_of[self._rank])
            is_written = self._files.write(name, tasks, may_go_on, base=base, final=self._finished, of_host=of_host)
            return None if is_written else ""
        except CheckpointError as error:
            return str(error)

    def _write_end(self, decision: Decision) -> None:
        """Write the final state of the job. Its snapshots are safe, and no commit will free them."""
        commit_point, _ = self._commits.read()
        name, catalog = Name(commit_point.end_boundary, self._run, decision.generation), self._rounds.catalog
        catalog.was_shut_down = self._was_shut_down
        if self._rounds.wishes.is_on_disk:
            self._end_on_disk(decision, name.boundary)
            return
        began = time.monotonic()
        base = self._final_base(name)
        why = self._write_files(name, base, decision, self._moves)
        own_s = time.monotonic() - began
        if why is not None:
            log.info("rank=%d boundary=%d the final state was not written: %s", self._rank, name.boundary, why)
        if not self._is_root:
            return
        # The other ranks have about as much to write as this one.
        until = time.monotonic() + END_S + 3 * max(own_s, self._rounds.schedule.cost_s or 0)
        files, busy = Arrivals(catalog.store, name, base, self._config.num_tasks), self._rounds.busy
        try:
            sizes = final_state.await_files(files, lambda: time.monotonic() < until and self._moves())
            catalog.complete(name, self._history, sizes, base=base, final=True)
            self._rounds.wishes.on_written(name, time.monotonic() - began, sum(sizes))
            catalog.end(None if busy == name else busy)  # a round may have asked for the last boundary
        except CheckpointError as error:
            catalog.discard(name)
            log.warning(NOT_FINAL, error)

    def _end_on_disk(self, decision: Decision, boundary: Epoch) -> None:
        if self._is_root:
            try:
                self._rounds.enter(decision)
                final_state.end_on_disk(self._rounds.catalog, boundary)
            except CheckpointError as error:
                log.warning("%s; the next run of this job may resume from its last checkpoint", error)

    def _final_base(self, name: Name) -> Name | None:
        """Return the checkpoint that the final files may build on. A host with little state does not ask for it."""
        if self._complete is None:
            return None
        catalog = self._rounds.catalog
        if self._is_root:  # a round may have left files of the same name. Only whole ones can be told from these
            base = None if self._rounds.may_have_files(name) else catalog.base(final=True)
            final_state.announce_base(catalog.store, name, base)
            return base
        nbytes = sum(one.size for one in self._slots.inventory() if one.boundary == name.boundary)
        return final_state.await_base(catalog.store, name) if nbytes >= PIECE_BYTES else None

    def _request_stop(self, number: signal.Signals, is_damaged: bool) -> None:
        """Request the end of the job. Called in a signal handler."""
        if is_damaged:
            self._discard_epoch()
        self._stops_requested += 1
        request = after_signal(self._rank, number, self._stops_requested, is_damaged=is_damaged)
        self._stop_request = self._last_stop = request
        self._news.set()

    def _send_stop_request(self, asked: StopRequested) -> float:
        write = etcd_keys.request_stop(asked)
        try:
            self._coordinator.write(write.entries, absent=write.absent)
        except CoordinatorError as error:
            log.debug("the request to end the job was not sent: %s", error)
            return 1.0
        if self._stop_request is asked:
            self._stop_request = None
        return math.inf

    def _is_wanted(self, wanted: etcd_keys.CheckpointWanted) -> bool:
        """Return True while the files of a request are needed, and note that the store makes progress."""
        if not self._closing:
            self._moved_at = time.monotonic()
        return not self._closing and self._wanted == wanted
