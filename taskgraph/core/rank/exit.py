"""Exit a rank's process without hanging in MPI_Finalize, and report its status to the supervisor.

MPI_Finalize waits for all ranks in a barrier that the launcher implements. That barrier does not tolerate failures, so
it can wait forever for a dead rank:
https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/runtime/ompi_mpi_finalize.c#L284

mpi4py calls MPI_Finalize at the very end of the interpreter's shutdown, after all `atexit` handlers:
https://github.com/mpi4py/mpi4py/blob/4.1.0/src/mpi4py/MPI.src/atimport.pxi#L281

After a rank has been lost, we therefore let the program run to its end, and then call `os._exit` from an exit handler.
That skips Python's flushing of files and MPI's removal of its shared memory, so this module does both itself.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import io
import logging
import os
import signal
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NoReturn

from taskgraph._native.process import exit_guard
from taskgraph._native.state.interpreter import exit_argument, forget_exit, note_exits
from taskgraph.config import from_environment
from taskgraph.core.engine.host.roster import read_roster
from taskgraph.core.engine.worker.control import NAP_S
from taskgraph.core.protocol.ending import status_for_launcher
from taskgraph.core.rank.refusal import is_first_to_print, print_refusals_once
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.invocation import script
from taskgraph.core.system.launcher import abort_hydra, detect, launchers, rank_in
from taskgraph.core.system.mpi_files import own_segments, pmix_library, remove_own_segments
from taskgraph.core.system.mpi_finalize import finalize_if_asked, never_finalize
from taskgraph.core.system.processes import Process, open_pidfd
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.core.system.survival import has_ulfm, survives
from taskgraph.core.system.waiter import fork as waiter
from taskgraph.core.system.waiter.pmix import PmixClient
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.notices import say

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from taskgraph.core.system.survivors import Survivors

log = logging.getLogger(__name__)

FINALIZE_S = 5
"""How long MPI_Finalize may take after another rank of the host, or the launcher, has ended, in seconds."""

READ_S = 0.02
"""How long a process that exits without MPI_Finalize waits for the launcher to read its output, in seconds.

Open MPI's launcher lost the last line in 7 of 37 runs in which processes exited at once, and in none of 56 runs in
which they waited 2 ms.
"""

_RELAUNCH_DELAY_S = 0.2
"""How long a rank waits before it exits for a relaunch, so that all ranks learn of the relaunch, in seconds.

Without ULFM, MPI aborts a rank that is still communicating when its peer exits.
"""

_FAILURE_DELAY_S = 1.0
"""How long a rank that has failed outside a job waits before it ends the launch, in seconds.

The delay gives another rank time to print the reason.
"""

_MAIN_RANK_DELAY_S = 5.0
"""The same delay if another rank is the main rank of a finished job, and may be storing the results, in seconds."""

BARRIER_S = 60.0
"""How long the ranks wait for each other at the end of the job, in seconds. A rank may still be writing a file."""


def exit_now(status: int) -> NoReturn:
    """Flush the output and end this process at once."""
    flush_files()
    os._exit(status)


def exit_for_relaunch() -> NoReturn:
    """End this process because the next attempt takes over. No exit handler runs. Any thread may call this."""
    flush_files()
    remove_own_segments(os.environ)
    waiter.leave_finalize_to_waiter()
    time.sleep(READ_S if survives(os.environ) else _RELAUNCH_DELAY_S)
    _exit_at_once(0)


def end_all_ranks(communicator: Intracomm, status: int) -> None:
    """End all ranks of the job, since they may be waiting for this one. ``mpirun`` then returns `status`."""
    if communicator.size == 1:  # Open MPI's launcher returns 0 if its only rank calls MPI_Abort
        remove_own_segments(os.environ)
        exit_now(status)
    communicator.Abort(status)


def exit_forked_child(error: BaseException) -> NoReturn:
    """End a process that user code has forked, with the output and status that Python would give it.

    Such a child is not a rank, so its exception must not end the job. It cannot go through a rank's normal shutdown
    either, because that waits for taskgraph's threads, which do not exist in the child.
    """
    if isinstance(error, SystemExit):
        if error.code is not None and not isinstance(error.code, int):
            print(f"{error.code}\n", end="", file=sys.stderr)  # one write, so as not to interleave with other ranks
            exit_now(1)
        exit_now(error.code or 0)
    traceback.print_exception(error)
    exit_now(1)


def flush_files() -> None:
    """Flush the buffers of all open files, which `os._exit` would discard."""
    # Python keeps no list of open files, so we ask the garbage collector. `isinstance` could run user code here,
    # through the `__class__` of a proxy object.
    buffered = (io.TextIOWrapper, io.BufferedWriter)
    files = [file for file in gc.get_objects() if type(file) in buffered and not file.closed]
    for stream in (sys.stdout, sys.stderr, *files):
        if stream is not None:
            with suppress(OSError, ValueError):
                stream.flush()


class _Finished(NamedTuple):
    """A graph or a `taskgraph.run` job that has finished, while the program around it continues."""

    status: int
    communicator: Intracomm
    is_main: bool


class _AfterExitHandlers:
    """Calls `function` after all exit handlers, including those registered before taskgraph was imported.

    Handlers run in reverse order of registration, so calling `os._exit` from our handler would skip the ones registered
    earlier, such as the handler of `logging`. But CPython releases the arguments of all handlers only after the last
    handler has returned. This object is such an argument, so its finalizer runs at the right moment:
    https://github.com/python/cpython/blob/002b033792a4fc5a74d44eb7d873d6758faaa033/Modules/atexitmodule.c
    """

    function: Callable[[], None] | None = None

    def __del__(self) -> None:
        if self.function is not None:
            self.function()


class _Exit:
    """Decides how this process exits when its program ends.

    Python does not tell exit handlers with which status the process is about to exit. So in a script or a rank, we
    record the argument of each `SystemExit`.

    Attributes
    ----------
    status
        The status of the last job.
    instead, wants_relaunch
        The status that replaces a 0 of the program, and whether a supervisor should rather launch it again.
    attempt
        The attempt to which the program's exit status is reported, once a job has ended under a supervisor.
    without_mpi
        Whether the process must exit without MPI_Finalize.
    has_job
        Whether this process has started a job together with the other ranks.
    finished
        The last job, if it has finished and chosen a main rank.
    when_done
        Called once the program exits or starts another job after `finished`. The argument is the timeout, in seconds,
        for the main rank's message to its witness (see `taskgraph.core.rank.main_rank`).
    """

    def __init__(self) -> None:
        self.status = self.instead = 0
        self.attempt: SupervisedAttempt | None = None
        self.without_mpi = self.has_job = self.wants_relaunch = False
        self.finished: _Finished | None = None
        self.when_done: Callable[[float], None] | None = None
        self._pid = os.getpid()
        if detect(os.environ) is not None or script():
            # Replace `sys.exit` early, because `sys.exit(main())` looks the function up before it calls `main`.
            note_exit_status()
        if detect(os.environ) is not None:
            os._exit = _exit_told
            print_refusals_once()
            self._note_driver(None)

            # The supervisor starts the launcher with these signals blocked, so that the launcher survives a signal sent
            # to all processes. Under MPICH the ranks inherit that mask, and would never see a request to stop.
            if from_environment("supervised", os.environ):
                signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM, signal.SIGINT])

    @property
    def _is_rank(self) -> bool:
        """False in a forked child, which inherits this object and the exit handler but must not act as the rank."""
        return os.getpid() == self._pid

    def tell(self, status: int) -> None:
        """Report the program's exit status to the supervisor, if there is one."""
        if not self._is_rank or self.wants_relaunch:  # a rank that reports nothing counts as killed with its result
            return
        if self.attempt is not None:
            self.attempt.program_ends(status)
        elif not self.has_job:
            self._note_driver(status)

    def _note_driver(self, status: int | None) -> None:
        """Record this rank's state for the supervisor, while no job has started. `status` is None if it still runs.

        A launcher with ULFM reports success when a rank dies, and Intel's launcher uses the same status for a death and
        for its own errors. Under these launchers the rank always registers itself, so that the supervisor can detect
        its death. Under other launchers it records only a nonzero status, which is needed because Hydra reports
        ``sys.exit(9)`` in the same way as SIGKILL.
        """
        with suppress(UsageError):  # an invalid option is reported when the job starts
            attempt, rank = SupervisedAttempt.of(from_environment("supervised", os.environ)), rank_in(os.environ)
            hides_deaths = has_ulfm(os.environ) or "I_MPI_MPIRUN" in os.environ
            if attempt is not None and rank is not None and (status or hides_deaths):
                attempt.note_driver(rank, status)

    def done_with_job(self, timeout_s: float = BARRIER_S) -> None:
        """Call `when_done`, at most once."""
        when_done, self.when_done = self.when_done, None
        if when_done is not None and self._is_rank:
            when_done(timeout_s)

    def _has_failed(self, status: int) -> bool:
        """Return whether the program has failed outside a job. Exiting with the job's own status does not count."""
        if self.finished is None:
            return bool(status) and not self.has_job
        return status not in (0, self.finished.status) or _last_error() is not None

    def _end_others(self, status: int, afterwards: _AfterExitHandlers) -> None:
        """End the launch after this rank has failed outside a job.

        A regular exit could deadlock: this rank would wait for the others in MPI_Finalize, while they wait for it in
        their next collective.
        """
        launched, mpi, job = detect(os.environ), sys.modules.get("mpi4py.MPI"), self.finished
        waiter.expect_status(0)
        if launched is None or launched.size == 1 or (mpi is not None and mpi.Is_finalized()):
            return
        if mpi is None or not mpi.Is_initialized():
            afterwards.function = lambda: _end_before_mpi(status)
            return

        flush_files()
        if job is not None and job.is_main:  # release the witness (see `main_rank`), or it would report a death
            self.done_with_job(0.0)
        time.sleep(_FAILURE_DELAY_S if job is None or job.is_main else _MAIN_RANK_DELAY_S)

        if (error := _last_error()) is not None and is_first_to_print(error):
            cause = (
                "UsageError" if isinstance(error, UsageError) else traceback.format_exception_only(error)[-1].strip()
            )
            when = "before the job began" if job is None else "after the job"
            say(f"rank {rank_in(os.environ)} failed {when}: {cause}")
        self.tell(status)
        fail_launch(status)

    def leave(self, afterwards: _AfterExitHandlers) -> None:
        """Report the exit status to the supervisor, and exit if this process must not call MPI_Finalize."""
        status = status_of_program()
        if self._is_rank and self._has_failed(status):
            self._end_others(status, afterwards)

        status = self.status or status or self.instead
        self.done_with_job()
        self.tell(status)

        if not self.without_mpi:
            finalize_if_asked()
            if self.instead:
                _exit_finally_with(status)
        elif self.finished is None:  # the job failed, so the remaining handlers might wait for a dead rank
            self._exit_without_mpi(status)
        else:
            afterwards.function = lambda: self._exit_without_mpi(status)

    def _exit_without_mpi(self, status: int) -> NoReturn:
        if self._is_rank:
            remove_own_segments(os.environ)
        flush_files()
        time.sleep(READ_S)
        is_supervised = bool(from_environment("supervised", os.environ))
        if self.status:  # the supervisor already knows this status
            _exit_at_once(status_for_launcher(self.status, is_supervised=is_supervised))
        exit_now(status)


def _exit_finally_with(status: int) -> None:
    """Replace the exit status, but let Python and the libraries close their files as usual.

    Python's exit handlers cannot do that. One of the C library can, by calling ``exit`` again, which glibc allows.
    """
    libc = ctypes.CDLL(None)
    libc.__cxa_atexit(libc.exit, ctypes.c_void_p(status), None)


def replace_success(status: int, *, may_relaunch: bool) -> None:
    """Let a program that has ended with 0 exit with `status`, or be launched again if it has a supervisor."""
    _exit.wants_relaunch = may_relaunch and _exit.attempt is not None
    _exit.instead = 0 if _exit.wants_relaunch else status


def _end_before_mpi(status: int) -> None:
    flush_files()
    time.sleep(READ_S)
    abort_hydra(os.environ, status)


def fail_launch(status: int) -> NoReturn:
    """Exit after a failure outside a job, in such a way that all ranks end and the launcher returns a failure.

    When a rank exits, a launcher with ULFM neither ends the other ranks nor notifies them. ``MPI_Abort`` does not help:
    in a recoverable job PRRTE only notifies the other ranks, and returns 0 if the caller was the last rank.
    https://github.com/openpmix/prrte/blob/v3.0.14/src/mca/errmgr/dvm/errmgr_dvm.c#L501

    So this rank revokes the communicator of the last job, which keeps the other ranks from starting another job (see
    `note_job`). Then it announces its own death, which makes their pending MPI calls fail.
    """
    remove_own_segments(os.environ)
    flush_files()
    if _exit.finished is not None and has_ulfm(os.environ) and not waiter.is_in_charge():
        with suppress(RuntimeError, OSError):  # `MPI.Exception` is a RuntimeError
            _exit.finished.communicator.Revoke()
            time.sleep(READ_S)
            if (library := pmix_library()) is not None:
                PmixClient(library).announce_death()
    time.sleep(READ_S)
    _exit_at_once(status)


def note_job() -> None:
    """Record that all ranks have started a job. Exit if any rank has called `fail_launch` since the previous job."""
    if _exit.finished is not None and has_ulfm(os.environ) and _exit.finished.communicator.Is_revoked():
        fail_launch(1)
    _exit.has_job, _exit.finished = True, None
    waiter.expect_status(0)


def note_finished(status: int, communicator: Intracomm, *, is_main: bool) -> None:
    """Record that a job with a main rank has finished. From then on, an error in the program ends all ranks."""
    _exit.finished = _Finished(status, communicator, is_main)
    waiter.expect_status(status, is_main=is_main)


def when_done_with_job(function: Callable[[float], None]) -> None:
    """Register `function` to be called when the program ends or starts its next job.

    It receives the timeout, in seconds, for the main rank's message to its witness.
    """
    _exit.when_done = function


def done_with_job() -> None:
    """Call the function given to `when_done_with_job`, because the program is about to start another job."""
    _exit.done_with_job()


def note_exit_status() -> None:
    """Start recording the status with which the program exits, for `status_of_program`."""
    note_exits()
    sys.exit = _exit_noted


def status_of_program() -> int:
    """Return the status with which the program has ended. Only exit handlers call this."""
    if _last_error() is not None:
        return 1
    argument = exit_argument()
    if argument is None:
        return 0
    return argument & 0xFF if isinstance(argument, int) else 1


def _last_error() -> BaseException | None:
    """Return the uncaught exception that has ended the program, or None. Python has already printed its traceback."""
    return getattr(sys, "last_value", None)


def _exit_noted(status: Any = None, /) -> NoReturn:
    """Stand in for `sys.exit`, which may raise without creating the `SystemExit` object that `note_exits` sees."""
    raise SystemExit(status)


_exit_at_once = os._exit

before_os_exit: list[Callable[[int], None]] = []
"""Functions to call with the status if the main rank's program calls `os._exit` after a job has finished."""


def _exit_told(status: int) -> NoReturn:
    """Stand in for `os._exit`, and report the status to the supervisor before exiting.

    `os._exit` runs no exit handlers, so the supervisor would receive no status, and conclude that the process was
    killed.
    """
    if _exit.finished is not None and _exit.finished.is_main:
        for function in before_os_exit:
            function(status & 0xFF)
        _exit.done_with_job()
    _exit.tell(status & 0xFF)
    _exit_at_once(status)


_exit = _Exit()


def leave_at_exit() -> None:
    """Register the exit handler that shuts down MPI. Handlers that the program registers later run before it."""
    atexit.register(_exit.leave, _AfterExitHandlers())


def report_status_at_exit(attempt: SupervisedAttempt, *, survived: bool, has_result: bool) -> None:
    """Tell the supervisor that the program continues after the job, and arrange to report its exit status later.

    `survived` and `has_result` are passed to `SupervisedAttempt.program_continues`.
    """
    attempt.program_continues(survived=survived, has_result=has_result)
    forget_exit()  # the program is still running, so it has caught any earlier `SystemExit`
    _exit.attempt = attempt


def exit_without_mpi(status: int) -> int:
    """Make this process skip MPI_Finalize when its program ends. Return `status`, the status of the job.

    At that exit, the process removes MPI's files from shared memory, including the files of dead ranks, as MPI_Finalize
    would have done.
    """
    forget_exit()
    never_finalize()
    waiter.leave_finalize_to_waiter()
    _exit.status, _exit.without_mpi = status, True
    return status


def final_barrier(survivors: Survivors) -> bool:
    """Wait for all ranks at the end of the job. Return False if a rank has died or the wait has timed out.

    This is needed only under launchers that keep the other ranks running after a death. In this barrier MPI or a waiter
    reports the death, whereas MPI_Finalize would wait forever.
    """
    from mpi4py import MPI

    # The barrier is nonblocking so that it can time out: MPI reports no failure for a host that stops responding.
    until = time.monotonic() + BARRIER_S
    try:
        met = survivors.communicator.Ibarrier()
        while not met.Test():
            if survivors.has_deaths() or time.monotonic() > until:
                return False
            time.sleep(NAP_S)
    except MPI.Exception as error:
        log.info("a rank died before reaching the end of the job: %s", error)
        return False
    return True


def exit_through_mpi(status: int, directory: HostDir) -> int:
    """Make this process call MPI_Finalize when its program ends. Return `status`.

    Another rank may exit without MPI_Finalize, because it knows of a death that this rank has missed, or because it
    dies after this point. A guard therefore limits the time that MPI_Finalize may take.
    """
    me = Process.current()
    ranks_here = {entry.process for entry in read_roster(directory)}
    others = (ranks_here - {me}) | set(launchers(me))

    # A plain timeout would be wrong, because another rank may legitimately run its program for hours after the job. The
    # guard's clock starts only when one of `others` has ended, which a pidfd shows without polling.
    # https://man7.org/linux/man-pages/man2/pidfd_open.2.html
    descriptors = [open_pidfd(process) for process in others]
    exit_guard.limit(
        [descriptor for descriptor in descriptors if descriptor is not None and descriptor >= 0],
        None in descriptors,
        FINALIZE_S,
        status,
        [os.fsencode(path) for path in own_segments(os.environ)],
    )
    return status
