"""Create and connect the background threads of a rank.

The main thread may be busy in user code for a long time, so other threads do the work that cannot wait. The sidecar
talks to etcd and runs the periodic checks, the peer watch detects the death of another rank on the host, the sampler
observes the main thread, and the checkpoint thread writes checkpoints.
"""

from __future__ import annotations

import atexit
import logging
import os
import threading
import time
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from taskgraph._native.epochs.gate import Gate
from taskgraph.core.engine.host.roster import leave
from taskgraph.core.engine.host.stacks import StacksOnRequest, stacks_on_demand
from taskgraph.core.engine.keeper.guard import KeeperGuard
from taskgraph.core.engine.sidecar.etcd_state import Patience
from taskgraph.core.engine.sidecar.periodic import Show
from taskgraph.core.engine.sidecar.recovery import Recovery
from taskgraph.core.engine.sidecar.sidecar import Sidecar
from taskgraph.core.engine.sidecar.stall import StallWatch
from taskgraph.core.engine.site import ROOT
from taskgraph.core.protocol import crowds, etcd_keys
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending, without_result
from taskgraph.core.protocol.etcd_keys import PRINTED_BY, Checkpoints
from taskgraph.core.protocol.failover import Failover
from taskgraph.core.protocol.history import History
from taskgraph.core.protocol.memory import Footprint
from taskgraph.core.protocol.pulse import JobPosition
from taskgraph.core.protocol.rollback import has_effects
from taskgraph.core.protocol.snapshot_plan import ON_DISK
from taskgraph.core.protocol.tombstone import Evidence, RunningCode, Tombstone
from taskgraph.core.rank.account import Account
from taskgraph.core.rank.directory_watch import DirectoryWatch
from taskgraph.core.rank.end_requests import report_if_first
from taskgraph.core.rank.exit import exit_for_relaunch, exit_now
from taskgraph.core.rank.links import UcxLinks
from taskgraph.core.rank.peer_watch import PeerProcessWatch
from taskgraph.core.rank.phases import RankStart
from taskgraph.core.rank.rank_listener import RankListener
from taskgraph.core.rank.watching import Watching
from taskgraph.core.snapshots.commit_record import CommitRecords
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.rank_status import RankStatusTable
from taskgraph.core.system.survival import is_over_ucx
from taskgraph.core.watch.recorder import Sources
from taskgraph.core.watch.timeline import Recovered, Timeline
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import CoordinatorError
from taskgraph.ids import Epoch, Generation, Rank, SidecarId
from taskgraph.notices import say

if TYPE_CHECKING:
    from taskgraph.core.checkpoints.live_writer import LiveWriter
    from taskgraph.core.checkpoints.writer import CheckpointThread

log = logging.getLogger(__name__)

_PRINTING_RANKS = 16
"""How many ranks compete to print the reason for the job's end, if no particular rank is responsible for it."""
_SNAPSHOT_S = 4.0
"""When the attempt pauses, how long a rank waits for its main thread to write the last snapshots, in seconds."""
_REPORT_S = 2.0
"""How long a process that is about to exit waits until etcd has received the reason, in seconds."""


class Shared(NamedTuple):
    """The memory that the ranks of a host and its keeper share."""

    rank_status: RankStatusTable
    slots: SlotDir
    commits: CommitRecords

    @classmethod
    def open(cls, directory: HostDir) -> Shared:
        """Map the shared memory of a host."""
        return cls(
            RankStatusTable.open(directory.rank_status),
            SlotDir.open(directory.slots),
            CommitRecords.open(directory.commits),
        )


class BackgroundThreads:
    """The background threads of one rank. Entering the context starts them, and leaving it stops them.

    Parameters
    ----------
    gate
        Stops this rank at a boundary if it is the root.
    checkpointing
        The thread that writes this rank's checkpoints, or None if the job has no checkpoints.
    """

    def __init__(self, start: RankStart, shared: Shared, gate: Gate, checkpointing: CheckpointThread | None) -> None:
        definition, observer, site, directory = start.definition, start.observer, start.site, start.directory
        coordinator, decision, ledger, crowding = start.coordinator, start.decision, start.ledger, start.crowding
        config = definition.config
        self._site = site
        self._coordinator = coordinator
        self._directory = directory
        self._decision = decision
        self._observer = observer
        self._checkpointing, self._checkpoint = checkpointing, config.checkpoint
        self._rank_status = shared.rank_status
        self._slots = shared.slots
        self._gate = gate
        self._is_root = site.rank == ROOT
        self._reports_to_user = decision.layout.primary(0) == site.rank
        self._is_pausing = False
        self._recovers_in_place = config.needs.recovers_in_place
        self.account = Account(config, site, decision, ledger, crowding, self._position, observer.own_progress)
        sidecar_id = SidecarId(attempt_id=site.attempt_id, host=site.host, rank=site.rank)
        lease_s = crowds.lease_s(config.lease_s, len(site.hosts))
        self._failover = Failover(
            sidecar_id,
            backups=config.backups_on(site.hosts),
            placement=config.placement,
            needs=config.needs,
            lease_s=lease_s,
            has_store=checkpointing is not None,
        )
        self._survivors = start.survivors
        self.links: UcxLinks | None = None
        if is_over_ucx(os.environ) and self._recovers_in_place:
            has_died = self._failover.has_died
            self.links = UcxLinks(start.communicator, site, start.board, lease_s, has_died, self._end_and_print)
        self.timeline = Timeline(site.rank, decision, lease_s)
        self._peer_watch = PeerProcessWatch(directory, site.index, self._report_dead)
        self.listener = RankListener(
            self._on_tombstone,
            self._print_once,
            self._on_checkpoint,
            self._pause,
            self._exit_for_relaunch,
            self._save_now,
        )
        self.directory_watch = DirectoryWatch(site, directory, self._end_and_print)
        self.stall = StallWatch(site.rank, config.stall_timeout_s)
        self._recovery = Recovery(self._failover, shared.slots, shared.commits, shared.rank_status, self.listener)
        self.sidecar = Sidecar(
            coordinator,
            sidecar_id,
            on_end=self._on_end,
            on_failure=observer.failed,
            rank_status=shared.rank_status,
            periodic=[
                KeeperGuard(directory),
                self.directory_watch,
                self.stall,
                StacksOnRequest(directory, site.index, getattr(definition.watched, "suspended", lambda: None)),
                Show(self._progress, observer.progress),
                self.account,
                *([] if self.links is None else [self.links]),
            ],
            recovery=self._recovery,
            on_bug=self._exit_after_bug,
            patience=Patience(own=not config.etcd, lost_after_s=config.etcd_lost_after_s),
            time_of_day=time.time,
        )
        sources = Sources(
            config=config,
            kind="graph" if definition.watched is None else definition.watched.kind,
            site=site,
            directory=directory,
            coordinator=coordinator,
            has_etcd=lambda: self.sidecar.has_etcd,
            position=self._position,
            reached=self.reached,
            ledger=ledger,
            plan=lambda: gate.plan(),  # looked up on each call: `gate.plan` is set once the worker exists
        )
        self.watching = Watching(definition, sources, decision, observer)

    def __enter__(self) -> BackgroundThreads:
        with ExitStack() as undo:  # if one thread fails to start, stop those that are already running
            undo.enter_context(stacks_on_demand(self._directory, self._site.index))
            self.sidecar.start()
            undo.callback(self.sidecar.close)
            self._peer_watch.start()
            undo.callback(self._peer_watch.close)
            undo.callback(self.watching.close)
            undo.callback(self.end_checkpoints, finished=False)
            if self._checkpointing is not None:
                watching = self.watching
                self._checkpointing.start(self.sidecar.ask_end, watching.checkpoint_written, watching.checkpoint_failed)
            atexit.register(self._on_early_exit)
            undo.callback(atexit.unregister, self._on_early_exit)
            self._undo = undo.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._undo.close()

    @property
    def has_lost(self) -> bool:
        """Whether any rank is known to be dead, in which case MPI_Finalize would wait forever."""
        gone = self.decision.gone
        return bool(gone or self._failover.tombstones) or self._recovery.has_reported

    @property
    def dead(self) -> set[Rank]:
        """The ranks that have been declared dead."""
        return {*self.decision.gone, *self._failover.tombstones}

    @property
    def decision(self) -> Decision:
        """The newest decision that this rank knows of."""
        return self._failover.newest or self._decision

    @property
    def ranks_here(self) -> int:
        """The number of live ranks on this machine."""
        machines = self._site.machines
        return sum(machines[rank] == machines[self._site.rank] for rank in self.decision.live) or 1

    def reached(self) -> tuple[Epoch, float] | None:
        """Return the last epoch that this rank has entered, and the time when it did. None before the first epoch."""
        return self._rank_status.reached(self._site.index)

    def has_died(self, rank: Rank) -> bool:
        """Return whether a rank is known to be dead."""
        return self._failover.has_died(rank) or self._survivors.has_died(rank)

    def has_lease(self, rank: Rank) -> bool:
        """Return whether the host of a rank is known to be alive."""
        return self.sidecar.has_etcd and self._site.hosts[rank] in (self.sidecar.hosts or ())

    def lose_result(self) -> Ending:
        """Return the `Ending` for a job that lost its result when the rank of task 0 died. One rank prints it."""
        ending = without_result(self.decision.layout.primary(0))
        self._print_once(ending)
        return ending

    def must_write(self, generation: Generation) -> bool:
        """Return True if etcd must record the job's end in `generation` before any rank exits. Thread-safe."""
        return self._recovery.must_write(generation)

    def adopted(self, decision: Decision) -> None:
        """Record that this rank has restored its state in a generation."""
        self._is_root = decision.live[0] == self._site.rank
        self._reports_to_user = decision.layout.primary(0) == self._site.rank
        self._gate.is_paused = self._is_pausing and self._is_root
        if not decision.is_first:
            reached = self.reached()
            self.account.resumed(decision, time.time() if reached is None else reached[1])
        if self._checkpointing is not None and has_effects(decision.recording):
            self._checkpointing.adopted(decision, self._history_up_to(decision))

    def restoring(self, decision: Decision) -> None:
        """Record that this rank begins to build the tasks that it takes over."""
        if self._checkpointing is not None and has_effects(decision.recording):
            self._checkpointing.restoring(decision, self._history_up_to(decision))

    def _history_up_to(self, decision: Decision) -> History:
        newest = self.listener.decision(decision.generation - 1)
        history = newest[1] if newest is not None else decision.history
        return {generation: at for generation, at in history.items() if generation <= decision.generation}

    def recovered(self, recovered: Recovered) -> None:
        """Record what a recovery has cost."""
        if not recovered.decision.is_move:
            self.account.paused(recovered.restored_s)
        self.watching.recovered(recovered)

    def finishing(self) -> None:
        """Record that the last epoch is finished."""
        self.watching.finishing()
        if self._site.attempt is not None and self._recovers_in_place:
            self._site.attempt.expects_result()

    def publish(self, footprint: Footprint, generation: Generation) -> None:
        """Write the footprint to etcd. If that fails, a recovery places the tasks without regard to their sizes."""
        write = etcd_keys.publish_footprint(footprint, generation)
        with suppress(CoordinatorError):
            self._coordinator.write(write.entries, absent=write.absent)

    def announce_disk(self, text: str) -> None:
        """Tell the user why the job keeps its snapshots on disk, unless an earlier attempt has already done so."""
        if self._site.attempt is None or self._site.attempt.goes_on_disk():
            say(text)

    def lacks_room(self, ending: Ending) -> None:
        """Tell the supervisor that the attempt has ended because the remaining hosts cannot hold the tasks."""
        if (attempt := self._site.attempt) is not None:
            attempt.lacks_room(ending.hosts_needed, self._checkpoint)
            attempt.lost("the remaining ranks have no room for the lost tasks")

    @property
    def live_writer(self) -> LiveWriter | None:
        """The object that writes this rank's snapshots to disk, or None if the job has no checkpoint store."""
        return None if self._checkpointing is None else self._checkpointing.live

    def unwritten_checkpoint(self) -> Epoch | None:
        """Return the boundary whose checkpoint files this rank has yet to write, or None."""
        return None if self._checkpointing is None else self._checkpointing.unwritten()

    def save_before_error(self, ending: Ending, generation: Generation) -> str:
        """Write a checkpoint before an error ends the job. Return a message about it for the user, or "" if none."""
        if self._checkpointing is None or not self.sidecar.has_etcd:
            return ""
        if ending.lost and not (ending.is_of_device and self._recovers_in_place):
            return ""  # if the supervisor gives up, it saves the snapshots itself
        listener = self.listener
        return self._checkpointing.save_before_error(lambda: listener.ending_or_decision(generation, 0.0) is None) or ""

    def end_checkpoints(self, *, finished: bool, was_shut_down: bool = False) -> None:
        """Stop writing checkpoints. If the job has finished, record this in the checkpoint store. Idempotent."""
        checkpointing, self._checkpointing = self._checkpointing, None
        if checkpointing is not None:
            checkpointing.close(finished=finished, was_shut_down=was_shut_down)

    def _progress(self) -> Epoch | None:
        """Return the current epoch if this rank shows the progress of the job, else None."""
        if not self._reports_to_user:
            return None
        reached = self.reached()
        return self._decision.boundary if reached is None else reached[0]

    def _position(self) -> JobPosition:
        reached = self.reached()
        if reached is None:
            return replace(self._observer.position(self._decision.boundary), is_in_loop=False)
        return self._observer.position(reached[0])

    def _end_and_print(self, ending: Ending) -> None:
        self.sidecar.ask_end(ending).add_done_callback(partial(report_if_first, self._observer, ending))

    def _on_end(self, ending: Ending) -> None:
        self.watching.on_end(ending)
        self.listener.on_end(ending)

    def _save_now(self) -> None:
        if self._checkpointing is not None:
            self._checkpointing.save_soon()

    def _pause(self) -> None:
        self._is_pausing = True
        self._gate.is_paused = self._is_root

    def _exit_for_relaunch(self, ending: Ending) -> None:
        """Exit so that the next attempt can take over. The program does not continue, since its job is unfinished."""
        if (boundary := ending.epoch) is not None:
            tasks = () if self._gate.plan().slots == ON_DISK else self.decision.layout.primaries_of(self._site.rank)
            deadline = time.monotonic() + _SNAPSHOT_S
            while not all(self._slots.find(task, boundary) for task in tasks) and time.monotonic() < deadline:
                time.sleep(0.001)
            # Entering an epoch is the evidence that an earlier one was committed. The root has stopped before it
            # entered the epoch at this boundary, so record that evidence explicitly.
            if self._is_root:
                self._rank_status.enter(self._site.index, boundary + self.decision.lookahead)
            if self._site.attempt is not None:
                self._site.attempt.paused()
        leave(self._directory, self._site.index)
        exit_for_relaunch()

    def _on_checkpoint(self, record: Checkpoints) -> None:
        if self._checkpointing is not None:
            self._checkpointing.on_event(record)

    def _report_dead(self, index: int, detail: str, died_at: float) -> None:
        working = self._rank_status.working(index)
        work = RunningCode(*working) if working else None
        self.sidecar.report_dead([self._site.local[index]], Evidence.PROCESS, detail, died_at, work)

    def _on_tombstone(self, tombstone: Tombstone) -> None:
        self.timeline.on_tombstone(tombstone, time.time())
        # Pass the deaths on at once, because a library may be blocked in its own MPI call to one of these ranks.
        if self.links is not None:
            self._survivors.note_deaths(tombstone.ranks)
        for rank in tombstone.ranks:
            if rank in self._site.local:
                self._peer_watch.pass_over(self._site.local.index(rank))

    def _print_once(self, ending: Ending) -> None:
        """Print an `Ending` that no particular rank is responsible for: once per job, or without etcd once per host."""
        if self.sidecar.has_etcd:
            with suppress(CoordinatorError):
                if self._is_chosen_to_print():
                    self._observer.failed(ending)
                return
        with suppress(OSError):
            flags = os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW
            os.close(os.open(self._directory.path / "printed", flags, 0o600))
            self._observer.failed(ending)

    def _is_chosen_to_print(self) -> bool:
        """Decide through etcd which rank prints. Return True if it is this one.

        Several ranks compete, because the first rank that is not known to be dead may just have died.

        Raises
        ------
        CoordinatorError
        """
        dead = self._failover.tombstones
        live = self.decision.live
        candidates = [rank for rank in live if rank not in dead] or live  # a rank that was declared dead may still run
        if self._site.rank not in candidates[:_PRINTING_RANKS]:
            return False
        return self._coordinator.write({PRINTED_BY: str(self._site.rank).encode()}, absent=(PRINTED_BY,))

    def _exit_after_bug(self, error: Exception) -> None:
        log.error(
            "this rank is exiting because of a bug in taskgraph; the others continue: %s: %s",
            type(error).__name__,
            error,
        )
        exit_now(0)

    def _on_early_exit(self) -> None:
        """Report this rank as dead if the interpreter exits while the job runs. MPI_Finalize might never return."""
        self.sidecar.report_dead([self._site.rank], Evidence.SELF, "the interpreter exited while the job was running")
        threading.Event().wait(_REPORT_S)  # the sidecar ends this process when it reads the tombstone of this rank
        exit_now(1)
