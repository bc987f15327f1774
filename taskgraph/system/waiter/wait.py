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
from contextlib import closing, suppress
from typing import NoReturn

from taskgraph.notices import note_launchers, say
from taskgraph.system.processes import Process, all_processes, ancestors, kill, name
from taskgraph.system.waiter.pmix import PmixClient
from taskgraph.system.waiter.stage import Stage

_ANSWER_S = 30
"""How long the launcher may take to answer, in seconds. After that the waiter dies, which ends the job."""


def wait_for_rank(pid: int, launcher: int, stage_file: int, library: str) -> NoReturn:
    """Wait for the rank, and end this process. All signals are blocked, and the launcher's death sends SIGCHLD.

    Parameters
    ----------
    pid, launcher
        The child and the parent of this process.
    stage_file
        The descriptor of a file with the `Stage` of the rank, and the exit status that counts as 0.
    library
        The path of the launcher's ``libpmix``.
    """
    _close_files(but=stage_file)
    note_launchers([launcher])
    status, is_job_ended = _wait(pid, launcher)

    told, excused = os.pread(stage_file, 2, 0)
    stage = Stage(told)
    if status and status == excused:  # the main rank reports it; this one may have left MPI_Finalize out
        status, stage = 0, Stage.WITHOUT_MPI
    if status or stage is Stage.IN_JOB:
        _kill_orphans()

    has_failed_after_job = stage is Stage.WITHOUT_MPI and status != 0
    if is_job_ended or stage is Stage.OUTSIDE or has_failed_after_job:
        _end_with(status)

    # The calls below block inside libpmix, where a Python signal handler would not run. The default action of SIGALRM
    # kills this process wherever it is.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(_ANSWER_S)

    # We connect even if there is no death to report. PRRTE treats a process that has initialized PMIx and exits with 0
    # without finalizing it as a failure, and ends the job. Closing our connection finalizes in the rank's place.
    # https://github.com/openpmix/prrte/blob/v3.0.14/src/mca/odls/base/odls_base_default_fns.c#L1822
    try:
        with closing(PmixClient(library)) as client:
            is_lost = stage is Stage.IN_JOB and _report_death(client)
    except (OSError, AttributeError) as error:
        say(f"a rank has ended, and mpirun cannot be told ({error}), so the job ends: start it with --with-ft ulfm")
        _end_with(status or 1)

    if is_lost and status <= 0:  # else the ranks were told to exit with the status of their job
        how = f"killed by signal {-status} ({signal.strsignal(-status)})" if status else "exited with status 0"
        say(f"the job is lost: all its ranks have died, the last one: {how}")
    _end_with(max(status, 1) if is_lost else 0)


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
    # PRRTE makes each process that it starts the leader of a new group, whose id is therefore our pid. We cannot use
    # killpg, because that would kill the waiter too.
    # https://github.com/openpmix/prrte/blob/v3.0.14/src/mca/odls/default/odls_default_module.c#L301
    waiter = os.getpid()
    for process in all_processes():
        with suppress(OSError):  # it has ended, or belongs to another user
            is_in_our_group = os.getpgid(process.pid) == waiter
            if is_in_our_group and process.pid != waiter:
                kill(process)


def _report_death(client: PmixClient) -> bool:
    """Tell all others that the rank has died. Return True if no rank is left."""
    client.announce_death()

    # Publish before looking. In the other order, two waiters could each miss the other's key, and both exit with 0.
    client.publish(f"taskgraph.dead.{os.environ['OMPI_COMM_WORLD_RANK']}")
    ranks = range(int(os.environ["OMPI_COMM_WORLD_SIZE"]))
    return all(client.is_published(f"taskgraph.dead.{rank}") for rank in ranks)


def _end_with(status: int) -> NoReturn:
    """Exit with a status. If it is negative, die of that signal, so that the launcher reports the real cause."""
    if status < 0:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # our core file could replace that of the rank
        with suppress(OSError):  # SIGKILL has no other action
            signal.signal(-status, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [-status])
        os.kill(os.getpid(), -status)
    os._exit(status & 0xFF)
