"""The waiter process: it forwards signals, waits for its rank, and decides what the launcher sees of the rank's exit.

A waiter cannot know whether the job will survive the death of its rank. It need not: if the job fails, the other ranks
exit with a failure. But if all ranks die and every waiter exits with 0, ``mpirun`` would report a success. So each
waiter publishes the death of its rank and then looks for those of all others. The last one to publish finds them all,
and exits with a failure.
"""

from __future__ import annotations

import os
import resource
import signal
import time
from contextlib import closing, suppress
from typing import NoReturn

from taskgraph.core.system.processes import Process, ancestors, kill_group, name
from taskgraph.core.system.waiter.pmix import PmixClient
from taskgraph.core.system.waiter.stage import Stage
from taskgraph.notices import note_launchers, say

_ANSWER_S = 30
"""How long the launcher may take to answer, in seconds. After that the waiter dies, which ends the job."""

_OTHERS_S = 5.0
"""How long the waiter of the main rank holds back the status of a job for ranks that are still running, in seconds."""


def wait_for_rank(pid: int, launcher: int, stage_file: int, library: str) -> NoReturn:
    """Wait for the rank, and end this process. All signals are blocked, and the launcher's death sends SIGCHLD.

    Parameters
    ----------
    pid, launcher
        The child and the parent of this process.
    stage_file
        The descriptor of a file with what the rank tells its waiter (see `stage.py`).
    library
        The path of the launcher's ``libpmix``.
    """
    _close_files(but=stage_file)
    note_launchers([launcher])
    status, is_job_ended = _wait(pid, launcher)

    told, job_status, is_main = os.pread(stage_file, 3, 0)
    stage = Stage(told)
    is_in_job = stage in (Stage.IN_JOB, Stage.IN_JOB_OVER_UCX)
    is_left_to_main = job_status != 0 and status in (0, job_status) and not is_main
    reports_job_status = job_status != 0 and status == job_status and is_main
    if is_left_to_main:  # the launcher would end the main rank, which may still be storing the results
        status = 0
    if status or is_in_job:
        _kill_orphans()

    has_to_finalize = stage is Stage.WITHOUT_MPI and status == 0
    if is_job_ended or not (is_in_job or has_to_finalize or is_left_to_main or reports_job_status):
        _end_with(status)

    # We connect even if there is no death to report. PRRTE treats a process that has initialized PMIx and exits with 0
    # without finalizing it as a failure, and ends the job. Closing our connection finalizes in the rank's place.
    # https://github.com/openpmix/prrte/blob/v3.0.14/src/mca/odls/base/odls_base_default_fns.c#L1822
    try:
        with closing(_connect(library)) as client:
            if is_in_job:
                status = _report_death(client, status, stage)
            elif is_left_to_main:
                client.publish(_key_of(_own_rank()))
            elif reports_job_status:
                _wait_for_others(client)
    except (OSError, AttributeError) as error:
        say(f"a rank has ended, and mpirun cannot be notified ({error}), so the job ends: start it with --with-ft ulfm")
        _end_with(status or 1)
    _end_with(status)


def _close_files(but: int) -> None:
    """Close what the rank shares with this process, so that the other end of a pipe sees when the rank closes it."""
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    for descriptor in map(int, os.listdir("/proc/self/fd")):
        if descriptor > 2 and descriptor != but:
            with suppress(OSError):  # that of the listing
                os.close(descriptor)


def _wait(pid: int, launcher: int) -> tuple[int, bool]:
    """Return the rank's status, which is negative for a signal, and whether the launcher is ending the job."""
    # The rank must not get a signal twice. PRRTE signals the whole process group, and Slurm all processes of the step,
    # so only signals from other senders are forwarded.
    # https://github.com/openpmix/prrte/blob/v3.0.14/src/mca/odls/default/odls_default_module.c#L636
    of_slurm = [process.pid for process in ancestors(Process.current()) if name(process) == "slurmstepd"]
    reach_the_rank = {pid, launcher, *of_slurm}
    is_job_ended = False

    # All signals are blocked. So if the rank exits between waitpid and sigwaitinfo, its SIGCHLD stays pending and is
    # not missed.
    # https://man7.org/linux/man-pages/man2/sigwaitinfo.2.html
    while os.getppid() == launcher:
        ended, status = os.waitpid(pid, os.WNOHANG)
        if ended:
            # The launcher ends a job by sending SIGTERM to the process group. The rank may have died of it before we
            # have taken ours from the pending signals, and that is no death to survive.
            return os.waitstatus_to_exitcode(status), is_job_ended or signal.SIGTERM in signal.sigpending()
        received = signal.sigwaitinfo(signal.valid_signals())
        if received.si_signo == signal.SIGTERM and received.si_pid == launcher:
            is_job_ended = True
        if received.si_signo != signal.SIGCHLD and received.si_pid not in reach_the_rank:
            os.kill(pid, received.si_signo)
    return -signal.SIGKILL, True  # the kernel kills the rank when this process ends


def _kill_orphans() -> None:
    """Kill the processes that the rank has left behind."""
    # PRRTE counts a rank as terminated only once its output pipes are closed too, so a child that has inherited them
    # would keep mpirun from returning.
    # https://github.com/openpmix/prrte/blob/v3.0.14/src/mca/state/base/state_base_fns.c#L523
    #
    # PRRTE makes each process that it starts the leader of a new group, whose id is therefore our pid.
    # https://github.com/openpmix/prrte/blob/v3.0.14/src/mca/odls/default/odls_default_module.c#L301
    kill_group(Process.current())


def _connect(library: str) -> PmixClient:
    """Connect to the launcher. This process dies if it still runs after `_ANSWER_S`."""
    # All calls block inside libpmix, where a Python signal handler would not run. The default action of SIGALRM
    # kills this process wherever it is.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(_ANSWER_S)
    return PmixClient(library)


def _report_death(client: PmixClient, status: int, stage: Stage) -> int:
    """Tell all others that the rank has died. Return the status for the launcher, which is 0 unless no rank is left."""
    if stage is Stage.IN_JOB_OVER_UCX:
        client.announce_quiet_death()
    else:
        client.announce_death()

    # Publish before looking. In the other order, two waiters could each miss the other's key, and both exit with 0.
    client.publish(_key_of(_own_rank()))
    if not all(client.is_published(_key_of(rank)) for rank in _other_ranks()):
        return 0
    if status <= 0:  # else the ranks were told to exit with the status of their job
        lost = "this launch is over" if stage is Stage.IN_JOB_OVER_UCX else "the job is lost"  # a relaunch may follow
        how = f"killed by signal {-status} ({signal.strsignal(-status)})" if status else "exited with status 0"
        say(f"{lost}: all its ranks have died, the last one: {how}")
    return max(status, 1)


def _wait_for_others(client: PmixClient) -> None:
    """Wait until the waiters of all other ranks have connected to their launchers, for at most `_OTHERS_S`."""
    # Our status makes the launcher kill them. If it kills one in the middle of the handshake, PMIx prints an error, and
    # mpirun may deadlock instead of returning.
    # https://github.com/openpmix/openpmix/blob/v5.0.11/src/mca/ptl/base/ptl_base_connection_hdlr.c#L101
    until = time.monotonic() + _OTHERS_S
    for rank in _other_ranks():
        while time.monotonic() < until and not client.is_published(_key_of(rank)):
            time.sleep(0.01)


def _key_of(rank: int) -> str:
    """Return the key by which a waiter publishes that its rank has ended."""
    return f"taskgraph.ended.{rank}"


def _own_rank() -> int:
    return int(os.environ["OMPI_COMM_WORLD_RANK"])


def _other_ranks() -> list[int]:
    return [rank for rank in range(int(os.environ["OMPI_COMM_WORLD_SIZE"])) if rank != _own_rank()]


def _end_with(status: int) -> NoReturn:
    """Exit with a status. If it is negative, die of that signal, so that the launcher reports the real cause."""
    if status < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # our core file could replace that of the rank
        with suppress(OSError):  # SIGKILL has no other action
            signal.signal(-status, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [-status])
        os.kill(os.getpid(), -status)
    os._exit(status & 0xFF)
