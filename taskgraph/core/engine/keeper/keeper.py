"""The keeper of a host: a separate process that a rank starts, and that outlives all ranks.

A rank cannot run any Python thread while user code holds the GIL, and cannot clean up after its own death. The keeper
is a small process that has neither problem. It renews the host's lease, and watches the ranks and their launcher. When
they are gone or the job is over, it kills the remaining ranks and rescues the snapshots of an unfinished job
(`taskgraph.core.engine.host.rescue`). Then it removes all of the job's files, and its own directory last.

Two threads do this work. The main thread watches processes. In each pass it collects facts, such as "the launcher is
gone", and `core.protocol.keeper_phases` maps each fact to a new phase and to actions. This thread leaves all requests
to etcd to the second one until the clean-up is done, so an outage cannot block the clean-up. The second thread is a
`Sidecar`, as in each rank. Other threads only do side jobs: they relay the monitoring status (`StatusRelay`), collect
stacks, and import the rescue code.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
import tempfile
import threading
import time
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING

from taskgraph._native.process.exit_guard import demand_exit
from taskgraph.core.engine.host.keeper_spec import KeeperSpec
from taskgraph.core.engine.host.left_snapshots import PREPARE_RESCUE_S, RescueOrder
from taskgraph.core.engine.host.stale_runs import remove_dead_siblings, remove_left_by_launcher, remove_stale_runs
from taskgraph.core.engine.keeper.departure_watch import DepartureWatch
from taskgraph.core.engine.keeper.early_exit import watch_for_early_exit
from taskgraph.core.engine.keeper.etcd_keeping import EtcdKeeping
from taskgraph.core.engine.keeper.host_view import HostView
from taskgraph.core.engine.keeper.key_cleanup import remove_keys
from taskgraph.core.engine.keeper.last_rank import LastRank, counts_as_success
from taskgraph.core.engine.keeper.launcher_output import LauncherOutput
from taskgraph.core.engine.keeper.listener import KeeperListener
from taskgraph.core.engine.keeper.rank_watch import Death
from taskgraph.core.engine.keeper.relaunch_wait import RelaunchWait
from taskgraph.core.engine.keeper.status_relay import StatusRelay
from taskgraph.core.engine.sidecar.etcd_state import Patience
from taskgraph.core.engine.sidecar.periodic import HostLease
from taskgraph.core.engine.sidecar.recovery import Recovery
from taskgraph.core.engine.sidecar.sidecar import Sidecar
from taskgraph.core.etcd import bridge as etcd_bridge
from taskgraph.core.etcd.access import EtcdAccess
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol import keeper_phases
from taskgraph.core.protocol.ending import STOPPED_EARLY, Ending, status_for_launcher
from taskgraph.core.protocol.failover import Failover
from taskgraph.core.protocol.host_failure import HostFailure
from taskgraph.core.protocol.keeper_phases import Fact, KeeperAction, KeeperPhase
from taskgraph.core.protocol.tombstone import Evidence, RunningCode
from taskgraph.core.snapshots.commit_record import CommitRecords
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.core.system.addresses import own_addresses
from taskgraph.core.system.files import lock, read_process, write_atomically, write_process
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.mpi_files import remove_empty_sessions, remove_lone_segments
from taskgraph.core.system.processes import Process, alive, kill, kill_group
from taskgraph.core.system.rank_status import OVER, RankStatusTable
from taskgraph.errors import TaskgraphError, UsageError
from taskgraph.garbage import while_importing
from taskgraph.ids import SidecarId

if TYPE_CHECKING:
    from taskgraph.core.engine.host.rescue import Rescue

log = logging.getLogger(__name__)

_LOOK_S = 0.5
_RELEASE_S = 1.0
_EXIT_S = 0.5
_ASKING_HOSTS = 3
_MOST_BUGS = 20
_BUG_WAIT_S = 0.1


class Keeper:
    """The keeper of one host.

    Parameters
    ----------
    directory
        The directory of the host.
    spec
        The configuration of the keeper.
    """

    def __init__(self, directory: HostDir, spec: KeeperSpec) -> None:
        self._directory = directory
        self._spec = spec
        self._rank_status = RankStatusTable.open(directory.rank_status)
        self._host = HostView(directory, spec, self._on_death)
        self._etcd = EtcdKeeping(directory.etcd_data()) if spec.etcd in ("serve", "stand by") else None
        self._sidecar: Sidecar | None = None
        self._relay: StatusRelay | None = None
        self._ending: Ending | None = None
        self._ended_at = 0.0
        self._phase = KeeperPhase.SERVING
        self._since = time.monotonic()
        self._grace_ends: float | None = None
        self._deaths: list[Death] = []
        self._died: list[Death] = []
        self._last_rank = LastRank(spec.launcher[0]) if spec.ends_launcher else None
        turn, last = (rank // (_ASKING_HOSTS * len(spec.ranks)) for rank in (spec.ranks[0], spec.job_ranks - 1))
        self._relaunch_wait = RelaunchWait(spec.supervisor, spec.attempt, turn=turn, turns=max(turn, last) + 1)
        self._access: EtcdAccess | None = None
        self._failover: Failover | None = None
        self._has_rescued = False
        speaks = spec.launcher and spec.supervised is None and 0 in spec.ranks
        self._output = LauncherOutput(spec.launcher[-1] if speaks else None)

    def run(self) -> None:
        """Run until the host is no longer needed, then clean up."""
        if self._etcd is not None and self._spec.etcd == "serve":
            self._serve_etcd(self._etcd)
        # Not after a relaunch: the directory with the previous attempt's snapshots may briefly look stale.
        if self._spec.attempt is None or not self._spec.attempt.number:
            with contextlib.suppress(OSError):  # other keepers remove the same files, and may be faster
                remove_stale_runs(self._directory.base)
        remove_empty_sessions(tempfile.gettempdir())
        remove_lone_segments()
        _import_client()
        if self._spec.writes_checkpoints:
            threading.Thread(target=self._prepare_rescue, name="taskgraph-rescue", daemon=True).start()
        with contextlib.suppress(OSError):  # the directory is gone or full
            write_atomically(self._directory.keeper_ready, "")
        if self._spec.session:
            watch_for_early_exit(self._spec.launcher[0], self._spec.session, self._has_working_ranks)
        for _ in range(_MOST_BUGS):
            try:
                while not self._run_once():
                    self._host.wait(self._patience_s())
            except Exception:
                log.exception("internal error in the keeper; it continues, because no other process cleans up")
                time.sleep(_BUG_WAIT_S)
            else:
                break
        if self._spec.etcd == "none" and self._access is not None:
            self._remove_keys(self._access)

    def _has_working_ranks(self) -> bool:
        return any(not entry.left and alive(entry.process) for entry in self._host.roster)

    def _run_once(self) -> bool:
        """Collect the current facts and act on each. Return True when everything is cleaned up."""
        if self._leaves:  # an exception interrupted the first clean-up
            self._clean_up()
            return True
        self._look()
        if self._ending is not None:
            self._process(keeper_phases.fact_of(self._ending))
        if self._grace_ends is not None and time.monotonic() >= self._grace_ends:
            self._process(Fact.GRACE_OVER)
        if self._host.launcher_gone():
            self._process(Fact.LAUNCHER_GONE)
        if self._host.is_deserted():
            self._process(Fact.RANKS_LEFT if self._host.all_left() else Fact.RANKS_GONE)
            if self._last_rank is not None:
                self._last_rank.release()
        if (fact := self._waiting_fact()) is not None:
            self._process(fact)
        return self._leaves

    @property
    def _leaves(self) -> bool:
        return self._phase is KeeperPhase.LEAVING

    # Observing.

    def _look(self) -> None:
        self._host.clear_bell()
        if self._sidecar is None and self._phase is not KeeperPhase.HOLDING and self._can_join():
            self._join()  # this is slow, so do it first, to keep the checks below up to date
        if self._phase is KeeperPhase.HOLDING:
            return
        self._host.poll()
        self._update_last_rank()
        if self._ending is not None and time.monotonic() - self._ended_at >= self._spec.abort_grace_s:
            self._kill_declared_dead()
        if self._etcd is not None and (server := self._etcd.poll()) is not None:
            self._host.watch(server)

    def _can_join(self) -> bool:
        """Return True if etcd is available and the host's slots exist. The commit records are created last."""
        commits = self._directory.commits
        return self._directory.etcd_access.exists() and commits.exists() and commits.stat().st_size > 0

    def _on_death(self, death: Death) -> None:
        self._output.hold()
        self._deaths.append(death)
        self._died.append(death)
        self._update_last_rank()
        self._report_deaths()
        for entry in self._host.roster:
            if entry.index == death.index and death.evidence is Evidence.PROCESS:
                kill_group(entry.process)

    def _update_last_rank(self) -> None:
        if self._last_rank is not None:
            self._last_rank.update(self._host.roster)

    def _report_deaths(self) -> None:
        """Report the new deaths to etcd. They stay queued until the sidecar has started."""
        while self._deaths and self._sidecar is not None:
            death = self._deaths.pop(0)
            rank = self._spec.ranks[death.index]
            log.warning("rank=%d is dead: %s (%s)", rank, death.evidence.value, death.detail)
            working = self._rank_status.working(death.index)
            self._sidecar.report_dead(
                [rank], death.evidence, death.detail, death.died_at, RunningCode(*working) if working else None
            )

    def _waiting_fact(self) -> Fact | None:
        not_needed, patience_over = not self._needed(), self._patience_s(longest_s=1e9) <= 0
        if self._phase is KeeperPhase.LINGERING and (not_needed or patience_over) and self._unfinished():
            return Fact.UNFINISHED
        if not_needed:
            return Fact.NOT_NEEDED
        return Fact.TIMED_OUT if patience_over else None

    def _unfinished(self) -> bool:
        """Return True if the job is not over and will be launched again."""
        if self._spec.supervised is None or self._directory.over.exists() or not self._directory.slots.exists():
            return False
        return self._ending is None or self._ending.lost

    def _needed(self) -> bool:
        """Return True if the keeper must stay: for a relaunch, for hosts that use its etcd, or for the launcher."""
        if self._phase is KeeperPhase.HOLDING:
            return self._relaunch_wait.is_expected()
        if self._etcd is not None and self._etcd.holds and self._sidecar is not None:
            others = (self._sidecar.hosts or frozenset()) - {self._spec.host}
            if others:
                return True
        return not self._host.all_left() and bool(self._spec.launcher) and not self._host.launcher_gone()

    def _patience_s(self, longest_s: float = _LOOK_S) -> float:
        """Return how long to wait for the next event, in seconds."""
        now = time.monotonic()
        holds = self._etcd is not None and self._etcd.holds
        patience_s = keeper_phases.patience_s(self._phase, holds)
        if self._phase is KeeperPhase.HOLDING:
            patience_s = self._relaunch_wait.limit_s
        left_s = self._since + patience_s - now
        if self._grace_ends is not None and self._phase is KeeperPhase.ENDING:
            left_s = min(left_s, self._grace_ends - now)
        return min(left_s, longest_s)

    # Acting.

    def _process(self, fact: Fact) -> None:
        after, actions = keeper_phases.step(self._phase, fact)
        if after is not self._phase:
            log.info("%s -> %s: %s", self._phase.name, after.name, fact.name)
            self._phase, self._since = after, time.monotonic()
        for action in actions:
            self._execute(action)
        if fact is Fact.LAUNCHER_GONE:
            self._kill_ranks()  # on every pass, since more ranks may have joined the roster

    def _execute(self, action: KeeperAction) -> None:
        match action:
            case KeeperAction.ABORT_RANKS:
                self._rank_status.abort_all(OVER)
            case KeeperAction.START_GRACE:
                self._grace_ends = time.monotonic() + self._grace_s()
            case KeeperAction.DEMAND_EXIT:
                self._demand_exit()
            case KeeperAction.KILL_RANKS:
                self._kill_ranks()
            case KeeperAction.REPORT_LAUNCHER:
                self._report_launcher()
            case KeeperAction.END_LAUNCHER:
                self._end_launcher()
            case KeeperAction.RELEASE:
                self._release()
            case KeeperAction.CLEAN_UP:
                self._clean_up()
            case KeeperAction.HAND_BACK:
                remove_left_by_launcher(self._host.files)  # now, because the requeue kills the launcher's daemon
                self._relaunch_wait.hand_back()

    def _grace_s(self) -> float:
        if self._ending is not None and self._ending.is_asked_for:  # a pausing rank may still be saving snapshots
            return self._spec.abort_grace_s if self._ending.epoch is not None else min(self._spec.abort_grace_s, 1.0)
        if self._spec.needs.recovers_in_place or self._ending is None:
            return self._spec.abort_grace_s
        is_supervised = self._spec.supervised is not None
        return keeper_phases.grace_of_steps_s(self._ending, self._spec.abort_grace_s, is_supervised=is_supervised)

    def _report_launcher(self) -> None:
        if self._sidecar is not None and self._spec.supervised is None:
            gone = ", ".join(str(process) for process in self._spec.launcher if not alive(process))
            self._sidecar.ask_end(Ending(status=1, message=f"the launcher on host {self._spec.host} is gone ({gone})"))

    def _end_launcher(self) -> None:
        """Terminate the launcher if all ranks have died in a way that would make it return 0."""
        self._host.poll()  # pick up the last death
        if self._last_rank is None or not self._died or any(entry.left for entry in self._host.roster):
            return
        if all(counts_as_success(death.ended) for death in self._died):
            working = self._rank_status.working(self._died[-1].index)
            last = f"the last one in task {working[0]}" if working else "the last one"
            why = f"the job is lost: all its ranks have died, {last}: {self._died[-1].detail}"
            self._last_rank.end_launcher(why)

    def _demand_exit(self) -> None:
        """Make the ranks exit with the job's status. If we killed them, ``mpirun --with-ft ulfm`` would return 0."""
        assert self._ending is not None
        dead = () if self._sidecar is None else self._sidecar.tombstones
        status = status_for_launcher(self._ending.status, is_supervised=self._spec.supervised is not None)
        living = self._host.living()
        for entry in self._host.roster:
            if entry.process in living and self._spec.ranks[entry.index] not in dead:
                self._host.note_files(entry.process)
                demand_exit(entry.process.pid, status)
        until = time.monotonic() + _EXIT_S
        while self._host.living() and time.monotonic() < until:
            self._host.wait(until - time.monotonic())

    def _kill_ranks(self) -> None:
        for process in self._host.living():
            self._host.note_files(process)
            if kill(process, signal.SIGKILL):
                log.warning("killed a rank of this host: %s", process)
                kill_group(process)

    def _kill_declared_dead(self) -> None:
        """Kill the ranks that were declared dead but still run. The launcher would wait for them forever."""
        dead = () if self._sidecar is None else self._sidecar.tombstones
        for entry in self._host.roster:
            if not entry.left and self._spec.ranks[entry.index] in dead and kill(entry.process, signal.SIGKILL):
                log.warning("killed a rank that had been declared dead: %s", entry.process)
                kill_group(entry.process)

    def _serve_etcd(self, etcd: EtcdKeeping) -> None:
        """Start the job's etcd, or restart it with its existing data.

        The host's directory gets either the connection details or the reason for the failure.
        """
        try:
            access = etcd.begin(own_addresses() if self._spec.several_machines else (), meanwhile=_import_client)
            write_atomically(self._directory.etcd_access, access.encode())
        except TaskgraphError as error:
            log.error("the job's etcd failed to start: %s", error)
            write_atomically(self._directory.problem, str(error))

    def _join(self) -> None:
        """Connect to etcd and start the sidecar."""
        access = self._access = EtcdAccess.decode(self._directory.etcd_access.read_text(encoding="utf-8"))
        coordinator = self._coordinator(access)
        sidecar_id = SidecarId(attempt_id=self._spec.attempt_id, host=self._spec.host)
        lease = HostLease(self._spec.host, Process.current(), self._spec.lease_s, lambda: self._host.all_stopped)
        failover = self._failover = Failover(
            sidecar_id,
            backups=self._spec.backups,
            placement=self._spec.placement,
            needs=self._spec.needs,
            lease_s=self._spec.lease_s,
            has_store=self._spec.writes_checkpoints,
        )
        departures = [DepartureWatch(self._directory, self._spec, self._rank_status)]
        slots, commits = SlotDir.open(self._directory.slots), CommitRecords.open(self._directory.commits)
        listener = KeeperListener(self._directory, self._spec, coordinator, failover)
        recovery = Recovery(
            failover, slots, commits, self._rank_status, listener, all_stopped=lambda: self._host.all_stopped
        )
        self._sidecar = Sidecar(
            coordinator,
            sidecar_id,
            on_end=partial(self._on_end, failover=failover),
            rank_status=self._rank_status,
            periodic=[lease, *departures] if self._spec.needs.calls_engine else [lease],
            recovery=recovery,
            on_bug=lambda error: os._exit(1),  # a rank restarts the keeper
            patience=Patience(own=self._spec.etcd != "none", lost_after_s=self._spec.etcd_lost_after_s),
        )
        self._relay = StatusRelay(self._directory, self._spec.host, coordinator, self._has_other_hosts)
        self._sidecar.start()
        self._report_deaths()

    def _has_other_hosts(self) -> bool:
        return self._sidecar is not None and self._sidecar.has_etcd and len(self._sidecar.hosts or ()) > 1

    def _coordinator(self, access: EtcdAccess) -> Coordinator:
        from taskgraph.core.etcd.client import EtcdCoordinator

        spec = self._spec
        is_early = spec.etcd in ("none", "elsewhere")  # a keeper that may run etcd has to know who else needs it
        access = access.for_sidecar(spec.job_ranks, spec.lease_s)
        return EtcdCoordinator(access, spec.job, spec.attempt_id, is_early=is_early)

    def _on_end(self, ending: Ending, failover: Failover) -> None:
        """Receive the end of the job; called in the sidecar's thread."""
        if self._spec.attempt is not None and ending.is_of_device and ending.rank is not None and failover.newest:
            self._spec.attempt.failed_on(HostFailure(failover.newest.host_of[ending.rank], ending.message, True))
        if self._spec.attempt is not None and ending.is_asked_for and ending.epoch is not None:
            self._spec.attempt.paused()
        elif self._spec.attempt is not None and ending.lost and not self._spec.needs.recovers_in_place:
            self._spec.attempt.lost(ending.describe())
        if ending.status == STOPPED_EARLY:
            self._output.hold()
        self._ended_at, self._ending = time.monotonic(), ending
        # Mark the end right away: this host may have no rank left to do it, and Slurm may soon kill the keeper..
        if not self._may_be_cut_short():
            self._directory.mark_over()
        if self._relay is not None:
            self._relay.finish()
        if self._spec.attempt is not None and not ending.lost:
            self._spec.attempt.ended(ending)
        self._host.wake()

    def _clean_up(self) -> None:
        """Rescue the snapshots of a job that was cut short, and remove all files.

        If the host has a sweeper, a job that was cut short is left to it. The host's directory is removed last, so that
        an interrupted clean-up can be retried.
        """
        self._release()
        if not self._may_be_cut_short():
            self._directory.mark_over()
        if not self._directory.over.exists():
            if RescueOrder.found_in(self._directory) is not None:
                self._tell(f"job {self._spec.job!r} was cut short: saving its last snapshots")
            elif self._failover and self._failover.newest:  # the job had begun
                self._tell(f"job {self._spec.job!r} was cut short. It has no checkpoints, so no work is saved")
            if (sweeper := read_process(self._directory.sweeper)) is not None and alive(sweeper):
                return
            self._rescue()
        elif self._ending is not None and self._ending.status == STOPPED_EARLY and "SIGTERM" in self._ending.message:
            # If the signal came through mpirun, mpirun has dropped the rank's own message. We cannot tell whether it
            # did, so repeat the message.
            self._output.say(self._ending.describe())
        attempt, supervisor = self._spec.attempt, self._spec.supervisor
        if attempt is not None and supervisor is not None and not alive(supervisor):
            attempt.close()
        remove_dead_siblings(self._directory)
        self._directory.remove()

    def _tell(self, text: str) -> None:
        """Print a message if the ranks died with their launcher. A rank that leaves cleanly prints its own."""
        if self._host.launcher_gone() and not any(entry.left for entry in self._host.roster):
            self._output.say(text)

    def _may_be_cut_short(self) -> bool:
        """Return False if the job has ended cleanly, or continues without this host."""
        if self._ending is None:
            decision = None if self._failover is None else self._failover.newest
            return decision is None or self._spec.host in decision.ranks_of or self._host.launcher_gone()
        # The ranks of a job that has finished may have been killed before its final checkpoint was complete.
        keeps_final_state = self._spec.writes_checkpoints and not self._spec.has_default_checkpoint
        return self._ending.is_cut_short or (not self._ending.message and keeps_final_state)

    def _prepare_rescue(self) -> None:
        """Import the rescue code in advance, since a failure of its file system may be what ends the job."""
        order = None
        with contextlib.suppress(TaskgraphError, OSError):  # the rescue itself will report the error
            while order is None:
                time.sleep(PREPARE_RESCUE_S)
                order = RescueOrder.found_in(self._directory)
            if not self._directory.sweeper.exists():
                _rescue_of(self._directory, order).has_finished()  # a store imports more modules on its first request
                log.info("ready for a rescue")

    def _rescue(self) -> None:
        if self._has_rescued or (order := RescueOrder.found_in(self._directory)) is None:
            return
        self._has_rescued = True  # a bug in the rescue must not prevent the clean-up
        try:
            if (rescue := _rescue_of(self._directory, order)).wait_for_end():
                rescue.write()
            newest = rescue.outcome() if 0 in self._spec.ranks else None
            self._tell(f"the same command resumes from checkpoint {newest.name}" if newest else "it has no checkpoint")
        except (TaskgraphError, OSError) as error:
            log.warning("the last snapshots could not be saved: %s", error)
            self._tell(f"the last snapshots could not be saved: {error}")

    def _remove_keys(self, access: EtcdAccess) -> None:
        """Remove the keys of the run from the user's etcd, if this is the last host.

        This is the keeper's last step, so waiting for etcd delays nothing else.
        """
        remove_keys(self._coordinator(access), self._spec.lease_s)

    def _release(self) -> None:
        """Kill the ranks, revoke the lease, stop etcd, but keep the host's directory. Idempotent."""
        launcher_gone = bool(self._spec.launcher) and self._host.launcher_gone()
        self._host.close_roster()
        self._kill_ranks()  # again: a rank that joined at the last moment would be left without a keeper
        if self._relay is not None:
            self._relay.close()
        if self._sidecar is not None:
            self._sidecar.close(_RELEASE_S)  # revokes the lease
        if self._etcd is not None:
            self._etcd.end()
        if launcher_gone:
            remove_left_by_launcher(self._host.files)
        elif self._spec.attempt is not None:  # the supervisor may still have to kill the launcher
            self._spec.attempt.leaves(self._directory.path.name, self._host.files)


def _import_client() -> None:
    """Import gRPC and protobuf. This takes about as long as starting etcd, so a keeper does both at the same time."""
    with while_importing():
        import_module("taskgraph.core.etcd.client")
        etcd_bridge.load()


def _rescue_of(directory: HostDir, order: RescueOrder) -> Rescue:
    with while_importing():
        from taskgraph.core.engine.host.rescue import Rescue  # it needs NumPy, and the store's library

        return Rescue(directory, order)


def keep(path: str) -> None:
    """Run the keeper of this directory, unless one is running or the directory has been removed."""
    try:
        directory = HostDir.open(path)
        locked = lock(directory.keeper_lock)
        if locked is None:
            log.info("a keeper is already running")
            return
        write_process(directory.keeper, Process.current())
        spec = KeeperSpec.decode(directory.spec.read_text(encoding="utf-8"))
    except (UsageError, FileNotFoundError) as error:
        log.info("this host no longer needs a keeper: %s", error)
        return
    Keeper(directory, spec).run()
