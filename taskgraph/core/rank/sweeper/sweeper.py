"""The sweeper of a host, which rescues and removes the snapshots that a job leaves there.

Under Slurm the keeper cannot be relied on for this, because Slurm kills it as soon as the batch script or the
launcher's daemon has exited. A separate Slurm step fares better: it receives SIGTERM when the batch job ends, and
SIGKILL only `KillWait` seconds later. So a sweeper claims the host directories of its launch, and their keepers leave
an unfinished job to the sweeper. The sweeper acts as soon as the launch has ended, because the batch script may
continue for hours.
"""

from __future__ import annotations

import math
import os
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from queue import SimpleQueue
from typing import TYPE_CHECKING

from taskgraph.core.engine.host.keeper_spec import KeeperSpec
from taskgraph.core.engine.host.left_snapshots import PREPARE_RESCUE_S, RescueOrder
from taskgraph.core.engine.host.roster import read_roster
from taskgraph.core.engine.host.stale_runs import remove_stale_runs
from taskgraph.core.engine.keeper.guard import find_keepers
from taskgraph.core.protocol.single_run import SILENT_S
from taskgraph.core.rank.start import inheritance
from taskgraph.core.rank.sweeper.missing_result import MissingResult
from taskgraph.core.rank.sweeper.step import READY, SweeperSpec
from taskgraph.core.system import slurm
from taskgraph.core.system.files import read_process, write_process
from taskgraph.core.system.host_directory import HostDir, machine
from taskgraph.core.system.processes import Process, Watch, alive
from taskgraph.core.system.user_directory import remove_if_empty, shared_memory
from taskgraph.errors import TaskgraphError

if TYPE_CHECKING:
    from taskgraph.core.engine.host.rescue import Rescue

_POLL_S = 0.2
"""The basic polling interval, in seconds."""
_IDLE_S = 1.0
"""The polling interval while ranks compute on the same cores, in seconds. The end of the launch cuts the wait short."""
_LEAVE_S = 5.0
"""How long the processes of a job that has ended normally may take to clean up, in seconds."""
_DESERTED_CHECKS_S = 3600.0
"""How long to keep checking whether the batch job has lost the host of its script, and needs a requeue, in seconds."""
_DESERTED_EVERY_S = 5.0
"""The interval between those checks, in seconds."""
_FIRST_IDLE_CHECK_S, _LONGEST_IDLE_CHECK_S = 10.0, 60.0
"""When an idle host first checks whether the supervisor's host is lost, and the longest interval after that."""


class Sweeper:
    """The sweeper process of one host."""

    def __init__(self, spec: SweeperSpec) -> None:
        self._spec = spec
        self._launcher = spec.launchers.get(machine())
        self._watch, self._signals = Watch(), SimpleQueue[float]()
        self._signalled_at = -math.inf  # time of the last SIGTERM, unless it proved to be only a warning
        self._ended_at = self._deadline = math.inf  # finite once Slurm is ending the batch job
        self._supervisor_has_left = self._run_is_over = False
        self._rescues: dict[tuple[HostDir, RescueOrder], Rescue] = {}
        self._job: KeeperSpec | None = None
        self._is_unfinished = False
        self._missing = MissingResult(spec, os.environ)
        self._busy_at = self._checked_at = time.monotonic()

    def run(self) -> None:
        """Wait for the launch to end, rescue and remove its snapshots, and report a missing result if necessary."""
        signal.signal(signal.SIGTERM, lambda number, frame: self._on_sigterm())
        print(READY, flush=True)
        if self._spec.launchers and self._launcher is None:  # no rank runs on this host
            return
        if self._launcher is None:
            threading.Thread(target=self._listen, daemon=True).start()
        else:
            self._watch.add(self._launcher)
        self._missing.begin()
        threading.Thread(target=self._follow_signals, daemon=True).start()

        self._wait_for_end_of_launch()
        self._sweep(self._own_directories())
        with suppress(OSError):
            remove_stale_runs(shared_memory())  # finish any removal during which a keeper was killed
        for of_user in shared_memory().glob(f"taskgraph-{os.geteuid()}*"):
            remove_if_empty(of_user)
        # If Slurm is ending the batch job, treat a job with checkpoints as unfinished. Its ranks may have saved their
        # state, but their message about it may have been lost when the batch script was killed.
        self._is_unfinished |= self._may_be_ending() and bool(self._rescues)
        is_missing = self._is_unfinished or self._missing.has_lost_program()
        if is_missing and not self._supervisor_reports() and self._missing.is_responsible():
            self._report_when_batch_job_ends(self._job if self._is_unfinished else None)

    # ---- waiting ----

    def _on_sigterm(self) -> None:
        self._signalled_at = time.monotonic()
        self._signals.put(self._signalled_at)

    def _follow_signals(self) -> None:
        while True:
            self._interpret_sigterm(self._signals.get())

    def _interpret_sigterm(self, signalled_at: float) -> None:
        """Find out whether the SIGTERM received at `signalled_at` means that Slurm is ending the batch job.

        SIGTERM may also be an advance warning, or the beginning of a grace period.
        """
        directories = self._own_directories()
        for directory in directories:
            with suppress(OSError):
                directory.warning.touch()
        is_ending = None
        while is_ending is None and self._signalled_at == signalled_at and self._may_be_ending():
            with suppress(TaskgraphError, OSError):
                is_ending = self._ask(directories)
            time.sleep(_POLL_S if is_ending is None else 0)
        if is_ending and not self._batch_job_ends():
            self._ended_at = signalled_at
            self._deadline = signalled_at + 0.8 * self._spec.kill_wait_s  # the remaining time is for the requeue
            for rescue in list(self._rescues.values()):
                rescue.deadline = self._deadline
            self._watch.wake()
            with suppress(TaskgraphError, OSError):
                for rescue in filter(None, map(self._rescue_of, directories if self._missing.is_leader else ())):
                    rescue.announce_end()
        elif self._signalled_at == signalled_at:
            self._signalled_at = -math.inf

    def _ask(self, directories: list[HostDir]) -> bool | None:
        """Return whether Slurm is ending the batch job, or None if that is not known yet.

        Only the leaders (`MissingResult.is_leader`) ask Slurm. The other sweepers read the leaders' answer from the
        checkpoint store.
        """
        if self._missing.is_leader:
            return slurm.is_ending(os.environ)
        return any(rescue.is_end_announced() for rescue in filter(None, map(self._rescue_of, directories))) or None

    def _may_be_ending(self) -> bool:
        """Return whether Slurm may be about to send SIGKILL. A rescue starts without waiting for confirmation."""
        return self._batch_job_ends() or time.monotonic() < self._signalled_at + self._spec.kill_wait_s

    def _listen(self) -> None:
        """Wait for the supervisor to finish. It sends a line if it ends normally, and otherwise the pipe closes."""
        self._run_is_over = bool(sys.stdin.readline())
        self._supervisor_has_left = True
        self._watch.wake()

    def _batch_job_ends(self) -> bool:
        """Return whether Slurm is known to be ending the batch job."""
        return self._deadline < math.inf

    def _launch_has_ended(self) -> bool:
        return self._supervisor_has_left if self._launcher is None else not alive(self._launcher)

    def _wait_for_end_of_launch(self) -> None:
        import_at = time.monotonic() + PREPARE_RESCUE_S
        while not self._launch_has_ended() and not self._batch_job_ends():
            directories = self._own_directories()
            if time.monotonic() > import_at:
                with suppress(TaskgraphError, OSError):
                    for directory in directories:
                        self._rescue_of(directory)
            # A launcher may hang after a host is lost, so sweep a directory as soon as its keeper has left. Under a
            # supervisor, the directories are kept for the next attempt instead.
            if self._launcher is not None:
                self._sweep([directory for directory in directories if _is_handed_over(directory)])
            elif self._missing.is_deputy:
                self._requeue_if_deserted(directories)
            self._watch.wait(_IDLE_S)

    def _requeue_if_deserted(self, directories: list[HostDir]) -> None:
        """Requeue a batch job that has lost the supervisor's host, if no keeper is left to do so.

        With ``--no-kill``, Slurm keeps such a job running, and does not close our standard input. Keepers notice the
        loss, but there are none between two jobs, and Slurm kills them if the launcher's daemon exits. So while this
        host is idle, ask Slurm at growing intervals. The SIGTERM of the requeue then starts the rescue on all hosts.
        """
        now = time.monotonic()
        interval_s = min(max(self._checked_at - self._busy_at, _FIRST_IDLE_CHECK_S), _LONGEST_IDLE_CHECK_S)
        if any(map(_has_processes, directories)):
            self._busy_at = self._checked_at = now
        elif now >= self._checked_at + interval_s and not self._may_be_ending():
            self._checked_at = now
            with suppress(TaskgraphError):
                slurm.requeue_deserted(os.environ)

    def _own_directories(self) -> list[HostDir]:
        """Return the directories of the launch on this machine, and claim the new ones."""
        found = {directory: spec for directory, spec in _all_directories() if spec.launch_id == self._spec.launch_id}
        for directory, spec in found.items():
            self._job = spec
            with suppress(OSError):  # its keeper has just removed it
                if not directory.sweeper.exists():
                    write_process(directory.sweeper, Process.current())
        return list(found)

    # ---- the directories ----

    def _sweep(self, directories: list[HostDir]) -> None:
        if directories:
            # Several hosts may share this machine. Their rescues wait for each other, so they must run concurrently.
            with ThreadPoolExecutor(len(directories)) as pool:
                sweeps = [pool.submit(self._sweep_one, directory) for directory in directories]
                while not all(sweep.done() for sweep in sweeps):  # poll, since signal handlers run only in this thread
                    self._watch.wait(_POLL_S / 4)
            for sweep in sweeps:
                sweep.result()

    def _sweep_one(self, directory: HostDir) -> None:
        try:
            if not directory.over.exists() and (rescue := self._rescue_of(directory)) is not None:
                self._save(directory, rescue)
        except (TaskgraphError, OSError) as error:
            self._missing.problem = str(error)
        # Ranks may spend Slurm's grace period in their own signal handlers, so keep waiting while they are alive. Once
        # they are gone, the keeper needs only a moment.
        until = time.monotonic() + _LEAVE_S
        while _has_processes(directory) and not self._run_is_over and time.monotonic() < min(until, self._deadline):
            if self._may_be_ending() and _has_ranks(directory):
                until = time.monotonic() + _LEAVE_S
            time.sleep(_POLL_S / 4)
        self._is_unfinished |= directory.slots.exists() and not directory.over.exists()
        with suppress(TaskgraphError, OSError):
            inheritance.end_all(directory)
            inheritance.remove(directory)

    def _rescue_of(self, directory: HostDir) -> Rescue | None:
        """Return the `Rescue` for `directory`, or None if its job has no checkpoints.

        The first call imports the code that a rescue needs.
        """
        if (order := RescueOrder.found_in(directory)) is None:
            return None
        if (directory, order) not in self._rescues:
            from taskgraph.core.engine.host.rescue import Rescue

            self._rescues.setdefault((directory, order), Rescue(directory, order)).deadline = self._deadline
        return self._rescues[directory, order]

    def _save(self, directory: HostDir, rescue: Rescue) -> None:
        def is_over() -> bool:
            is_last_attempt = self._run_is_over or self._may_be_ending()
            return is_last_attempt and not _has_ranks(directory)

        # Ranks that have received SIGTERM write a checkpoint themselves, so wait for them. But if their heartbeat stops
        # for this many seconds, assume that they cannot.
        def silent_s() -> float | None:
            return min(SILENT_S, 0.3 * self._spec.kill_wait_s) if self._may_be_ending() else None

        if rescue.wait_for_end(silent_s, is_over) and not directory.over.exists():
            self._missing.look_for_lost_hosts()
            inheritance.end_all(directory)
            rescue.write()

    # ---- the end of the batch job ----

    def _supervisor_reports(self) -> bool:
        """Return whether a supervisor has ended normally, in which case it reports the outcome itself.

        This waits briefly for a supervisor that is still running.
        """
        until = min(time.monotonic() + 0.2 * self._spec.kill_wait_s, self._deadline)
        while not self._spec.launchers and not self._supervisor_has_left and time.monotonic() < until:
            self._watch.wait(_POLL_S / 4)
        return self._run_is_over

    def _report_when_batch_job_ends(self, job: KeeperSpec | None) -> None:
        """Wait until the batch script has ended, then requeue the job or report that its result is missing.

        `job` is the unfinished job, or None if the program was cut short outside a job.
        """
        # A batch job is *deserted* if it has lost the host of its script. Slurm keeps it running, but it can never
        # finish, so it has to be requeued from here.
        may_be_deserted = self._missing.has_lost_first_host or self._launcher is None
        ask_at, ask_until = 0.0, time.monotonic() + (_DESERTED_CHECKS_S if may_be_deserted else 0)
        while not self._batch_job_ends():
            if self._may_be_ending() and time.monotonic() > self._signalled_at + 0.4 * self._spec.kill_wait_s:
                break  # Slurm does not answer, but the result is missing in any case
            if job is not None and any(_repeats(job, spec) for _, spec in _all_directories()):
                return  # the script runs the job again, and that launch has its own sweepers
            if ask_at <= (now := time.monotonic()) < ask_until and not self._may_be_ending():
                ask_at = now + _DESERTED_EVERY_S
                with suppress(TaskgraphError):
                    slurm.requeue_deserted(os.environ)
            self._watch.wait(_POLL_S / 2)
        ended_at = self._ended_at if self._batch_job_ends() else self._signalled_at
        self._missing.report(None if job is None else job.job, next(reversed(self._rescues.values()), None), ended_at)


def _all_directories() -> list[tuple[HostDir, KeeperSpec]]:
    return list(inheritance.all_directories(shared_memory()))


def _repeats(job: KeeperSpec, other: KeeperSpec) -> bool:
    return other.program == job.program and other.launch_id != job.launch_id


def _has_ranks(directory: HostDir) -> bool:
    with suppress(OSError):  # the roster is gone if the keeper has killed the ranks and closed it
        return any(not entry.left and alive(entry.process) for entry in read_roster(directory))
    return False


def _is_handed_over(directory: HostDir) -> bool:
    """Return whether the keeper has closed the roster and exited, leaving the directory to the sweeper.

    A missing keeper alone is not enough, because a directory that is still being set up has no keeper yet.
    """
    return not directory.ranks.exists() and not _has_processes(directory)


def _has_processes(directory: HostDir) -> bool:
    if (keeper := read_process(directory.keeper)) is None:  # the keeper is starting, or was killed while starting
        return bool(find_keepers(directory)) or _has_ranks(directory)
    return alive(keeper) or _has_ranks(directory)
