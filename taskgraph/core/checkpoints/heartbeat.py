"""Show in the checkpoint store that a run is alive, and prevent a second run of the same job beside it."""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial

from taskgraph.config import Config
from taskgraph.core.checkpoints.default_folder import DEFAULT_FOLDER
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.store_files import user_name
from taskgraph.core.checkpoints.time_limits import ask
from taskgraph.core.protocol.single_run import (
    BEAT_S,
    Heartbeat,
    OtherRuns,
    ProcessSigns,
    RescueWait,
    SingleRunCheck,
    is_same_run,
    process_signs,
)
from taskgraph.core.system.host_directory import machine
from taskgraph.core.system.launcher import launchers
from taskgraph.core.system.processes import Process, alive
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.errors import CheckpointError, UsageError

log = logging.getLogger(__name__)

_POLL_S = 0.1
_WARN_S = 1.0
_CLOSE_S = 2.0
"""How long the end of a run waits for the store to remove its heartbeat, in seconds."""


def open_heartbeat(
    config: Config, run: str, attempt: SupervisedAttempt | None = None, *, alone: bool
) -> HeartbeatWriter | None:
    """Return the writer of a run's heartbeat, or None if the job has no checkpoints. It writes nothing yet.

    Parameters
    ----------
    run, attempt, alone
        As in `first_heartbeat`.

    Raises
    ------
    CheckpointError
        The kind of filesystem in the URL is not known.
    """
    if config.checkpoint is None:
        return None
    trusting = config.resume == "require"
    store = CheckpointStore(config.checkpoint, config.name, trusting=trusting, patience_s=config.checkpoint_timeout_s)
    return HeartbeatWriter(store, first_heartbeat(run, attempt, alone=alone), attempt)


def first_heartbeat(run: str, attempt: SupervisedAttempt | None = None, *, alone: bool) -> Heartbeat:
    """Return the first heartbeat of a run, written by the calling process.

    Parameters
    ----------
    run
        Identity of the run.
    attempt
        The current attempt, if ``taskgraph run`` has launched the job; else None.
    alone
        True if the job has only this process.
    """
    me = Process.current()
    supervisor = None if attempt is None else attempt.supervisor()
    launched_by = () if alone else launchers(me)
    return Heartbeat(
        run=run,
        host=socket.gethostname(),
        user=user_name(os.geteuid()),
        since=time.strftime("%Y-%m-%d %H:%M:%S %Z"),
        machine=machine(),
        rank=me,
        launcher=supervisor or (launched_by[-1] if launched_by else None),
        is_relaunched=supervisor is not None,
        queued=os.environ.get("SLURM_JOB_ID", ""),
        restart=int(os.environ.get("SLURM_RESTART_COUNT") or 0),
    )


def find_live(
    store: CheckpointStore, own: Heartbeat, clock: Callable[[], float] = time.monotonic, *, is_quiet: bool = False
) -> OtherRuns:
    """Watch the heartbeats of other runs in a store until one is known to be alive, or all are known to be dead.

    In the second case, wait until their hosts have rescued their snapshots.

    Parameters
    ----------
    own
        The heartbeat of the caller's run, which is ignored.
    is_quiet
        Do not tell the user of a long wait, because every rank is waiting.

    Raises
    ------
    CheckpointError
        The store cannot be read.
    """

    def look() -> OtherRuns:
        others = {run: heartbeat for run, heartbeat in store.runs.heartbeats().items() if run != own.run}
        seen = check.check({run: (heartbeat, signs_of(heartbeat, own)) for run, heartbeat in others.items()}, clock())
        rescued = [others[run] for run in seen.gone if is_being_rescued(others[run])]
        return replace(seen, waits=(*seen.waits, *rescued))

    def is_being_rescued(other: Heartbeat) -> bool:
        has_keeper = other.keeper is not None and other.machine == own.machine and alive(Process(*other.keeper))
        wait = rescues.setdefault(other.run, RescueWait(since))
        return not is_same_run(own, other) and wait.goes_on(
            other, store.runs.rescue_pulse(other.run), has_keeper, clock()
        )

    check, since, warned = SingleRunCheck(own), clock(), is_quiet
    rescues: dict[str, RescueWait] = {}
    while True:
        seen = ask(store, look)
        if seen.lives is not None or not seen.waits:
            return seen
        if not warned and clock() - since > _WARN_S:
            warned = True
            other = seen.waits[0]
            if other.run in seen.gone:
                log.warning("waiting for the last snapshots of the run of job %r %s", store.job, other.describe())
            else:
                log.warning("checking whether the run of job %r %s is still alive", store.job, other.describe())
        time.sleep(_POLL_S)


def wait_for_rescue(store: CheckpointStore) -> bool:
    """Wait while a dead run may still write a checkpoint, without entering the store. Return whether there was one."""
    if not any(other.keeper is not None for other in ask(store, store.runs.heartbeats).values()):
        return False
    return find_live(store, first_heartbeat("", alone=True), is_quiet=True).lives is None


def refuse_second_run(config: Config) -> None:
    """Raise `UsageError` if a job is running, before any rank of another run has started.

    The ranks check that too, but by then the script may have emptied the files that the running job writes.
    """
    with suppress(CheckpointError):  # the ranks say what is wrong with the store
        _make_way(config)


def may_be_running(config: Config) -> bool:
    """Return whether a run of a job is alive, or its store cannot tell. Call this before starting another run."""
    try:
        _make_way(config)
    except (UsageError, CheckpointError):
        return True
    return False


def _make_way(config: Config) -> None:
    """Remove the heartbeats of dead runs, so that the ranks need not wait for them. Raise if a run is alive."""
    assert config.checkpoint is not None
    store = CheckpointStore(config.checkpoint, config.name, patience_s=0)
    seen = find_live(store, first_heartbeat("", alone=True))
    if seen.lives is not None:
        raise _refusal(store, seen.lives)
    for run in seen.gone:
        store.runs.remove_heartbeat(run)


def _refusal(store: CheckpointStore, other: Heartbeat) -> UsageError:
    return UsageError(
        f"job {store.job!r} is running {other.describe()}, and writes its checkpoints to {store.url} as well: end "
        "that run first, or give this one another name= or checkpoint="
    )


def signs_of(heartbeat: Heartbeat, own: Heartbeat) -> ProcessSigns:
    """Check the processes of a run, if it has the same user and machine: others may be hidden from this process."""
    if (heartbeat.machine, heartbeat.user) != (own.machine, own.user):
        return ProcessSigns.UNKNOWN
    return process_signs(heartbeat, lambda process: alive(Process(*process)))


class HeartbeatWriter:
    """Writes the heartbeat of a run to the store. A thread of the current root renews it.

    Parameters
    ----------
    store
        The store of the job's checkpoints.
    heartbeat
        The first heartbeat of the run.
    attempt
        The current attempt, if ``taskgraph run`` has launched the job; else None.
    clock
        A monotonic clock, in seconds.
    """

    def __init__(
        self,
        store: CheckpointStore,
        heartbeat: Heartbeat,
        attempt: SupervisedAttempt | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.store = store
        self._heartbeat = heartbeat
        self._attempt = attempt
        self._clock = clock
        self._has_begun = self._permits_rescue = False
        self._renewed = clock()
        self._renewing = threading.Lock()
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None

    def enter(self) -> bool:
        """Write the heartbeat of the run to the store, after checking that no other run of the job is alive.

        The check takes some seconds if another run may be alive.

        Returns
        -------
        bool
            False if nothing was written. The run may start even so, as it cannot damage anything there.

        Raises
        ------
        UsageError
            Another run of the job is alive, or the bucket does not exist.
        CheckpointError
            The heartbeats of other runs cannot be read.
        """
        DEFAULT_FOLDER.is_root, is_default = True, DEFAULT_FOLDER.has(self.store.path)
        try:
            if is_default and not DEFAULT_FOLDER.wait_s:
                ask(self.store, DEFAULT_FOLDER.open)
            ask(self.store, lambda: self.store.runs.write_heartbeat(self._heartbeat))
        except CheckpointError as error:
            if not is_default:
                log.warning("NO CHECKPOINTS for now: %s", error)
            elif why := DEFAULT_FOLDER.failed(error):
                raise UsageError(why) from None
            return False
        if is_default and DEFAULT_FOLDER.wait_s:  # nobody else knows the closed entry
            self.mark_begun()
            return False
        self._start()
        try:
            seen = find_live(self.store, self._heartbeat, self._clock)
            if seen.lives is not None and not self._is_again:  # else the next checkpoint warns of the other run
                raise _refusal(self.store, seen.lives)
            for run in seen.gone:
                ask(self.store, partial(self.store.runs.remove_heartbeat, run))
            self.mark_begun()
            ask(self.store, self._renew)
        except BaseException:
            self.close()
            raise
        return True

    @property
    def run(self) -> str:
        """Identity of the run."""
        return self._heartbeat.run

    @property
    def _is_again(self) -> bool:
        return self._attempt is not None and self._attempt.has_begun_before()

    @property
    def _will_be_again(self) -> bool:
        """True if another attempt will follow: the heartbeat then stays, so that no other run begins in between."""
        return self._heartbeat.is_relaunched and self._attempt is not None and not self._attempt.has_ended

    def permit_rescue(self, keeper: Process | None, *, has_others: bool) -> None:
        """Leave the heartbeat in the store at the end, so that the hosts may rescue their snapshots.

        The parameters become `Heartbeat.keeper` and `Heartbeat.has_other_rescuers`.
        """
        with self._renewing:
            self._heartbeat = replace(self._heartbeat, keeper=keeper, has_other_rescuers=has_others)
        self._permits_rescue = True

    def forbid_rescue(self) -> None:
        """Remove the heartbeat at the end, because the job has ended in order."""
        self._permits_rescue = False

    def mark_begun(self) -> None:
        """Renew the heartbeat from now on. It says that the run has begun. Called on the root.

        Idempotent. Never waits for the store.
        """
        self._has_begun = DEFAULT_FOLDER.is_root = True
        self._start()

    def _start(self) -> None:
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="taskgraph-heartbeat", daemon=True)
            self._thread.start()

    def _run(self) -> None:
        while not self._stop.wait(BEAT_S):
            try:
                self._renew()
            except CheckpointError as error:
                log.debug("the heartbeat of the run was not renewed: %s", error)
        if self._will_be_again or self._permits_rescue:
            return
        try:
            self.store.runs.remove_heartbeat(self._heartbeat.run)
        except CheckpointError as error:
            log.debug("the heartbeat of the run was not removed: %s", error)

    def _renew(self) -> None:
        with self._renewing:
            now = self._clock()
            heartbeat = self._heartbeat
            self._heartbeat = replace(
                heartbeat,
                has_begun=self._has_begun,
                beat=heartbeat.beat + 1,
                pause_s=round(max(now - self._renewed, 0.9 * heartbeat.pause_s), 1),  # a single long pause decays
            )
            self.store.runs.write_heartbeat(self._heartbeat)
            self._renewed = now

    def close(self) -> None:
        """Remove the heartbeat from the store, but do not wait for long. Idempotent."""
        self._stop.set()
        if self._thread is not None:
            self._thread.join(_CLOSE_S)
