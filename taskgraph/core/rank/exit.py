"""How a process of the job exits.

MPI_Finalize waits for all ranks in a barrier of the launcher that does not tolerate failures, so it can wait forever
for a dead one:
https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/runtime/ompi_mpi_finalize.c#L284

mpi4py calls it at the very end of the interpreter's shutdown, after all handlers of `atexit`:
https://github.com/mpi4py/mpi4py/blob/4.1.0/src/mpi4py/MPI.src/atimport.pxi#L281

After a loss we therefore let the program run to its end, and then leave through `os._exit` from an exit handler. That
skips Python's flushing of files and MPI's removal of its shared memory, so this module does both.
"""

from __future__ import annotations

import atexit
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
from typing import TYPE_CHECKING, Any, NamedTuple, NoReturn

from taskgraph._native.process import exit_guard
from taskgraph._native.state.interpreter import exit_argument, forget_exit, note_exits
from taskgraph.config import from_environment
from taskgraph.core.engine.host.roster import read_roster
from taskgraph.core.engine.worker.control import NAP_S
from taskgraph.core.protocol.ending import status_for_launcher
from taskgraph.core.rank.refusal import is_first_to_print, print_refusals_once
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.launcher import abort_hydra, detect, launchers, rank_in
from taskgraph.core.system.mpi_files import own_segments, pmix_library, remove_own_segments
from taskgraph.core.system.mpi_finalize import finalize_if_asked, never_finalize
from taskgraph.core.system.processes import Process, open_pidfd
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.core.system.survival import has_ulfm, survives
from taskgraph.core.system.waiter import fork as waiter
from taskgraph.core.system.waiter.pmix import PmixClient
from taskgraph.errors import UsageError
from taskgraph.notices import say

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from taskgraph.core.system.survivors import Survivors

log = logging.getLogger(__name__)

FINALIZE_S = 5
"""How long MPI_Finalize may take after another rank of the host, or the launcher, has ended, in seconds."""

READ_S = 0.02
"""How long a process that exits without MPI waits after its last output, in seconds. Open MPI's launcher lost the last
line of processes that exited at once in 7 of 37 runs, and in none of 56 runs in which they waited 2 ms."""

_ALL_KNOW_S = 0.2
"""How long it may take until all ranks know of a relaunch, in seconds. Without ULFM, MPI aborts a rank that is still
communicating when its peer exits."""

_ALL_FAIL_S = 1.0
"""How long a rank that has failed outside a job lets the others run, in seconds. One of them may print the reason."""

_MAIN_S = 5.0
"""How long it lets them run if the main rank is among them, which may be storing the results, in seconds."""

BARRIER_S = 60.0
"""How long the ranks wait for each other at the end of the job, in seconds: one may still write a last file."""


def exit_now(status: int) -> NoReturn:
    """Flush the output and end this process at once."""
    flush_files()
    os._exit(status)


def exit_for_relaunch() -> NoReturn:
    """End this process because the next attempt takes over. No exit handler runs. Any thread may call this."""
    flush_files()
    remove_own_segments(os.environ)
    waiter.leave_finalize_to_waiter()
    time.sleep(READ_S if survives(os.environ) else _ALL_KNOW_S)
    _exit_at_once(0)


def end_all_ranks(communicator: Intracomm, status: int) -> None:
    """End all ranks of the job, which may wait for this one. ``mpirun`` returns the status."""
    if communicator.size == 1:  # Open MPI's launcher returns 0 if its only rank calls MPI_Abort
        remove_own_segments(os.environ)
        exit_now(status)
    communicator.Abort(status)


def exit_forked_child(error: BaseException) -> NoReturn:
    """End a process that user code has forked, with the output and status that Python would give it.

    Such a child is not a rank, so its exception must not end the job. It also lacks taskgraph's threads, so it cannot
    take the regular way out, which waits for them.
    """
    if isinstance(error, SystemExit):
        if error.code is not None and not isinstance(error.code, int):
            print(f"{error.code}\n", end="", file=sys.stderr)  # one write, because other ranks exit too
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
    """A graph or a call of `taskgraph.run` that has finished, after which the program goes on."""

    status: int
    communicator: Intracomm
    is_main: bool


class _AfterExitHandlers:
    """Calls a function when Python has run all exit handlers, also those from before the import of taskgraph.

    Handlers run in reverse order of registration, so calling `os._exit` from ours would skip the earlier ones, such as
    that of `logging`. But CPython releases the arguments of all handlers only after the last one has returned. This
    object is such an argument, so its finalizer runs at the right moment:
    https://github.com/python/cpython/blob/002b033792a4fc5a74d44eb7d873d6758faaa033/Modules/atexitmodule.c
    """

    function: Callable[[], None] | None = None

    def __del__(self) -> None:
        if self.function is not None:
            self.function()


class _Exit:
    """How this process exits when its program ends.

    Python does not tell exit handlers the status that the process is about to exit with. So in a process that a
    launcher has started, we record the argument of each `SystemExit`.

    Attributes
    ----------
    status
        The status of the last job.
    attempt
        The attempt whose supervisor wants to know how the program ends.
    without_mpi
        Whether the process must exit without MPI_Finalize.
    has_job
        Whether it has begun a job together with the other ranks.
    finished
        The last job, if it has a main rank.
    when_done
        Called once the program is done with that job, with the time that the main rank may wait, in seconds.
    """

    def __init__(self) -> None:
        self.status = 0
        self.attempt: SupervisedAttempt | None = None
        self.without_mpi = self.has_job = False
        self.finished: _Finished | None = None
        self.when_done: Callable[[float], None] | None = None
        self._pid = os.getpid()
        if detect(os.environ) is not None:
            note_exit_status()  # now: `sys.exit(main())` reads the name before it calls `main`
            os._exit = _exit_told
            print_refusals_once()
            self._note_driver(None)

            # The supervisor starts the launcher with these signals blocked, so that it survives a signal to all
            # processes. MPICH's launcher passes that mask on, and the ranks would never see a request to stop.
            if from_environment("supervised", os.environ):
                signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM, signal.SIGINT])

    @property
    def _is_rank(self) -> bool:
        """False in a forked child, which inherits this object and the exit handler but must not speak for the rank."""
        return os.getpid() == self._pid

    def tell(self, status: int) -> None:
        """Tell the supervisor, if there is one, with which status the program ends."""
        if not self._is_rank:
            return
        if self.attempt is not None:
            self.attempt.program_ends(status)
        elif not self.has_job:
            self._note_driver(status)

    def _note_driver(self, status: int | None) -> None:
        """Let the supervisor see a death before any job, which a launcher with ULFM takes for a success.

        Intel's launcher has one status for a death and for its own errors. With other launchers only a failure is
        noted, since Hydra reports ``sys.exit(9)`` as it reports SIGKILL.
        """
        with suppress(UsageError):  # the job says what is wrong with the option
            attempt, rank = SupervisedAttempt.of(from_environment("supervised", os.environ)), rank_in(os.environ)
            hides_deaths = has_ulfm(os.environ) or "I_MPI_MPIRUN" in os.environ
            if attempt is not None and rank is not None and (status or hides_deaths):
                attempt.note_driver(rank, status)

    def done_with_job(self, patience_s: float = BARRIER_S) -> None:
        """Call `when_done`, at most once."""
        when_done, self.when_done = self.when_done, None
        if when_done is not None and self._is_rank:
            when_done(patience_s)

    def _has_failed(self, status: int) -> bool:
        """Return whether the program has failed outside a job. To exit with the status of the job is no failure."""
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
        if job is not None and job.is_main:  # release its witness (`main_rank`), which would report a death
            self.done_with_job(0.0)
        time.sleep(_ALL_FAIL_S if job is None or job.is_main else _MAIN_S)

        if (error := _last_error()) is not None and is_first_to_print(error):
            cause = (
                "UsageError" if isinstance(error, UsageError) else traceback.format_exception_only(error)[-1].strip()
            )
            when = "before the job began" if job is None else "after the job"
            say(f"rank {rank_in(os.environ)} failed {when}: {cause}")
        self.tell(status)
        fail_launch(status)

    def leave(self, afterwards: _AfterExitHandlers) -> None:
        """Tell the supervisor the status. Exit, if this process must not call MPI_Finalize."""
        status = status_of_program()
        if self._is_rank and self._has_failed(status):
            self._end_others(status, afterwards)

        status = self.status or status
        self.done_with_job()
        self.tell(status)

        if not self.without_mpi:
            finalize_if_asked()
        elif self.finished is None:  # the job has failed, and a further handler might wait for a rank that is gone
            self._exit_without_mpi(status)
        else:
            afterwards.function = lambda: self._exit_without_mpi(status)

    def _exit_without_mpi(self, status: int) -> NoReturn:
        if self._is_rank:
            remove_own_segments(os.environ)
        flush_files()
        time.sleep(READ_S)
        is_supervised = bool(from_environment("supervised", os.environ))
        if self.status:  # the supervisor has been told
            _exit_at_once(status_for_launcher(self.status, is_supervised=is_supervised))
        exit_now(status)


def _end_before_mpi(status: int) -> None:
    flush_files()
    time.sleep(READ_S)
    abort_hydra(os.environ, status)


def fail_launch(status: int) -> NoReturn:
    """Exit outside a job, so that the other ranks end too, and the launcher returns a failure.

    A launcher with ULFM ends no other rank, and does not tell them of an exit. ``MPI_Abort`` is no help: in a
    recoverable job PRRTE only notifies the other ranks, and returns 0 if the caller was the last rank.
    https://github.com/openpmix/prrte/blob/v3.0.14/src/mca/errmgr/dvm/errmgr_dvm.c#L501

    So this rank revokes the communicator of the last job, which keeps the others from starting another (`note_job`).
    Then it announces its own death, which makes their pending MPI calls fail.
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
    """Note that all ranks have begun a job. Exit if one of them has called `fail_launch` since the last one."""
    if _exit.finished is not None and has_ulfm(os.environ) and _exit.finished.communicator.Is_revoked():
        fail_launch(1)
    _exit.has_job, _exit.finished = True, None
    waiter.expect_status(0)


def note_finished(status: int, communicator: Intracomm, *, is_main: bool) -> None:
    """Note that a job with a main rank has finished. From now on, an error of the program ends all ranks."""
    _exit.finished = _Finished(status, communicator, is_main)
    waiter.expect_status(status, is_main=is_main)


def when_done_with_job(function: Callable[[float], None]) -> None:
    """Call a function when the program ends or starts its next job, with the time that the main rank may wait."""
    _exit.when_done = function


def done_with_job() -> None:
    """Note that the program is about to start another job."""
    _exit.done_with_job()


def note_exit_status() -> None:
    """Note from now on with which status the program exits, for `status_of_program`."""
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
    """Return the exception that has ended the program, whose traceback Python has printed."""
    return getattr(sys, "last_value", None)


def _exit_noted(status: Any = None, /) -> NoReturn:
    """Replace `sys.exit`, which may set the exception without creating the `SystemExit` object that we watch for."""
    raise SystemExit(status)


_exit_at_once = os._exit

before_os_exit: list[Callable[[int], None]] = []
"""Called with the status if the program calls `os._exit` after a job has finished."""


def _exit_told(status: int) -> NoReturn:
    """Replace `os._exit`, and report the status first.

    `os._exit` runs no exit handlers, so the supervisor would hear nothing and conclude that the process was killed.
    """
    if _exit.finished is not None and _exit.finished.is_main:
        for function in before_os_exit:
            function(status & 0xFF)
        _exit.done_with_job()
    _exit.tell(status & 0xFF)
    _exit_at_once(status)


_exit = _Exit()


def leave_at_exit() -> None:
    """Register the exit handler that leaves MPI. The handlers that the program registers from now on run before it."""
    atexit.register(_exit.leave, _AfterExitHandlers())


def tell_at_exit(attempt: SupervisedAttempt, *, survived: bool, has_result: bool) -> None:
    """Tell the supervisor that the program continues after the job, and how it ends.

    The parameters are those of `SupervisedAttempt.program_continues`.
    """
    attempt.program_continues(survived=survived, has_result=has_result)
    forget_exit()  # the program is still running, so it has caught any earlier `SystemExit`
    _exit.attempt = attempt


def exit_without_mpi(status: int) -> int:
    """Make this process exit without MPI when its program ends. Return the status of the job.

    This also removes the files of MPI in shared memory, including those of dead ranks, as MPI would have done.
    """
    forget_exit()
    never_finalize()
    waiter.leave_finalize_to_waiter()
    _exit.status, _exit.without_mpi = status, True
    return status


def final_barrier(survivors: Survivors) -> bool:
    """Wait at the end of the job until the ranks of all hosts have arrived. Return False if a rank has died instead.

    This is only for launchers under which one death does not end the other ranks. Here MPI or a waiter reports a
    death, while MPI_Finalize would wait forever.
    """
    from mpi4py import MPI

    # The barrier is nonblocking so that it can have a time limit: MPI reports no failure for a host that is silent.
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
    """Make this process exit through MPI_Finalize when its program ends. Return the status.

    Another rank may exit without MPI_Finalize: it may know of a death that this rank does not know of, or die only now.
    So a guard limits the time that MPI_Finalize may take.
    """
    me = Process.current()
    ranks_here = {entry.process for entry in read_roster(directory)}
    others = (ranks_here - {me}) | set(launchers(me))

    # A plain timeout would be wrong, because another rank may rightly run its program for hours after the job. The
    # guard's clock starts only when one of these processes has ended, which a pidfd shows without polling.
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
