"""Split the process that ``mpirun`` has started into a waiter and a rank, and keep the waiter informed."""

from __future__ import annotations

import ctypes
import mmap
import os
import random
import signal
import sys
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from taskgraph.config import Config, variable_of
from taskgraph.core.system import ucx
from taskgraph.core.system.launcher import Obstacle, is_lone_rank, launchers
from taskgraph.core.system.memory_file import memory_file
from taskgraph.core.system.network import avoid_uct
from taskgraph.core.system.processes import Process, signal_at_death_of_parent
from taskgraph.core.system.survival import ASKED, OVER_UCX, ULFM, Survival, has_ulfm, is_over_ucx, survives
from taskgraph.core.system.ulfm_settings import make_safe
from taskgraph.core.system.waiter import obstacles
from taskgraph.core.system.waiter.stage import Stage
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.errors import UsageError

PROGRAM = os.path.join(os.path.dirname(os.path.abspath(__file__)), "__main__.py")


@dataclass(slots=True)
class _Outcome:
    """The result of `fork_waiter`.

    Attributes
    ----------
    is_wanted
        Whether this rank needs a waiter for the job to survive its death.
    has_option
        Whether the launcher was given ``--with-ft``, which makes waiters unnecessary.
    obstacle
        Why this rank has no waiter. After `agree`, why some rank of the job has none.
    stage
        The memory that is shared with the waiter, if there is one.
    after_job
        The stage to return to when a job ends.
    launcher
        The pid of the waiter's parent.
    """

    is_wanted: bool = False
    has_option: bool = False
    obstacle: Obstacle | None = None
    stage: mmap.mmap | None = None
    after_job: Stage = Stage.OUTSIDE
    launcher: int | None = None


_outcome = _Outcome()


class WaiterReport(NamedTuple):
    """What a rank tells the others at the start of a job.

    Attributes
    ----------
    has_option
        Whether it has seen ``--with-ft`` among the arguments of its launcher. A daemon on another host has none.
    """

    has_ulfm: bool
    has_option: bool
    obstacle: Obstacle | None


def fork_waiter() -> None:
    """Give this rank of Open MPI 5 a waiter if it may need one and can have one. In that case only the child returns.

    This runs during ``import taskgraph``, before we know whether the program will start a job. So a failure is only
    recorded here, and the job warns about it.
    """
    _fork_if_needed()
    if has_ulfm(os.environ) and not obstacles.is_mpi_started():  # now: the script may start MPI by itself
        make_safe(os.environ)


def _fork_if_needed() -> None:
    environ = os.environ
    is_spread = environ.get("OMPI_COMM_WORLD_LOCAL_SIZE") != environ.get("OMPI_COMM_WORLD_SIZE") and not is_lone_rank(
        environ
    )
    if is_spread and has_ulfm(environ) and not obstacles.is_mpi_started():  # now: the script may start MPI by itself
        avoid_uct(environ)

    # Under ``taskgraph run`` the launcher has ULFM, or is meant to end at a death. Over UCX it relies on waiters too.
    is_asked = environ.pop(OVER_UCX, None) == ASKED
    if environ.get("OMPI_COMM_WORLD_SIZE", "1") == "1" or (variable_of("supervised") in environ and not is_asked):
        return
    above = launchers(Process.current())
    _outcome.has_option = has_ulfm(environ) and any(map(obstacles.outlives_ranks, above))
    if _outcome.has_option:
        return
    _outcome.is_wanted = True
    try:
        survival = obstacles.survival_of(environ, _program())
        if is_asked and survival is Survival.ULFM:  # the hosts that are left may be a single machine
            survival = Survival.UCX
        _outcome.obstacle = survival if isinstance(survival, Obstacle) else _fork_for(survival, above)
    except (OSError, UsageError) as error:
        _outcome.obstacle = Obstacle(f"the process that monitors a rank cannot start ({error})")


def prepare_for(config: Config) -> None:
    """Settle what `fork_waiter` could only guess from the source, now that the options of a job are known."""
    if is_over_ucx(os.environ) and not config.ucx_recovery and not obstacles.is_mpi_started():
        ucx.turn_off(is_mpi_started=False)
        _outcome.obstacle = obstacles.of_network(os.environ)
    elif config.ucx_recovery and _outcome.obstacle is not None and _outcome.obstacle.allows_ucx:
        remedy = f"set {variable_of('ucx_recovery')}=1"
        _outcome.obstacle = Obstacle("its source does not show ucx_recovery=, which is needed at import", remedy, False)
    if config.needs.recovers_in_place and is_in_charge() and not survives(os.environ):
        # Open MPI reads this setting once, while it initializes, and selects its transports accordingly.
        # https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/runtime/ompi_mpi_params.c#L444
        if obstacles.is_mpi_started():
            _outcome.obstacle = Obstacle("MPI was started before the job, on a machine with a fast network")
        else:
            os.environ[ULFM] = "1"


def report() -> WaiterReport:
    """Return what the other ranks have to know of this one."""
    obstacle = _outcome.obstacle
    if is_over_ucx(os.environ) and obstacle is None and (problem := ucx.problem()) is not None:
        obstacle = Obstacle(problem, allows_ulfm=False)
    return WaiterReport(has_ulfm(os.environ), _outcome.has_option, obstacle)


def agree(reports: Sequence[WaiterReport]) -> Obstacle | None:
    """Combine the reports of all ranks. Return why the first rank that needs a waiter has none, or None.

    The death of one rank without a waiter ends the whole launch, so its obstacle applies to all ranks.
    """
    if any(report.has_option for report in reports):
        _outcome.has_option, _outcome.obstacle = True, None
        return None
    _outcome.obstacle = next((report.obstacle for report in reports if report.obstacle is not None), None)
    if is_over_ucx(os.environ) and _outcome.obstacle is None:
        ucx.follow_deaths(waiter=os.getppid())
    elif is_over_ucx(os.environ):
        ucx.turn_off(is_mpi_started=True)
    elif has_ulfm(os.environ) and not all(report.has_ulfm for report in reports):
        # With ULFM, MPI_Finalize begins with a collective that ranks without ULFM never join, so it would wait forever.
        # Open MPI has no public way to turn ULFM off, so we clear the variable that it checks. Looking the symbol up
        # through mpi4py's module finds the libmpi that is really in use.
        # https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/runtime/ompi_mpi_finalize.c#L152
        mpi_library = ctypes.CDLL(sys.modules["mpi4py.MPI"].__file__)
        ctypes.c_bool.in_dll(mpi_library, "ompi_ftmpi_enabled").value = False
        del os.environ[ULFM]
    return _outcome.obstacle


def is_plain_launch() -> bool:
    """Return whether the launcher is Open MPI 5 without ``--with-ft``, under which the job depends on waiters."""
    return _outcome.is_wanted and not _outcome.has_option


def is_in_charge() -> bool:
    """Return whether the waiters decide which deaths end the launch."""
    return is_plain_launch() and _outcome.obstacle is None


def outlives_ranks() -> bool:
    """Return whether the launcher, as far as this rank knows, lets the job go on after a death."""
    return survives(os.environ) and _outcome.obstacle is None


def parent_of_ranks() -> int:
    """Return the pid of the process that started the ranks of this host, skipping the waiter."""
    return _outcome.launcher or os.getppid()


def enter_job() -> None:
    """Tell the waiter that the job can go on without this rank from now on."""
    if _outcome.obstacle is None:
        _tell(Stage.IN_JOB_OVER_UCX if is_over_ucx(os.environ) else Stage.IN_JOB)


def leave_job() -> None:
    """Tell the waiter that a death of this rank is a failure again."""
    _tell(_outcome.after_job)


def leave_finalize_to_waiter() -> None:
    """Tell the waiter that this rank will exit without ``MPI_Finalize``, also after further jobs."""
    _outcome.after_job = Stage.WITHOUT_MPI
    leave_job()


def expect_status(status: int, *, is_main: bool = False) -> None:
    """Tell the waiter the status of a finished job, which the launcher is to see only from the main rank.

    This replaces an earlier call.
    """
    waits_in_vain = is_main and _outcome.obstacle is not None  # a rank without a waiter never publishes its end
    if _outcome.stage is not None and not waits_in_vain:
        _outcome.stage[1:] = bytes([status, is_main])


def _tell(stage: Stage) -> None:
    if _outcome.stage is not None:
        _outcome.stage[0] = stage


def _program() -> list[str]:
    driver = getattr(sys.modules.get("__main__"), "__file__", None)  # with -m, its package is imported without one
    return sys.orig_argv if driver is None else ["python", driver]


def _fork_for(survival: Survival, above: Sequence[Process]) -> Obstacle | None:
    """Prepare MPI, unless that has to wait for a job, and fork. Return the obstacle, or None in the child."""
    if not above or (library := obstacles.pmix_of(above[0])) is None:
        return Obstacle("its launcher does not belong to an Open MPI with ULFM", allows_ulfm=False)

    # MPI is prepared even if the fork below turns out to be impossible. That can differ from rank to rank, whereas all
    # ranks should initialize MPI with the same settings.
    if survival is Survival.UCX:
        ucx.turn_on()
    elif obstacles.may_start_with_ulfm(_program()):
        os.environ[ULFM] = "1"

    if above[0].pid != os.getppid():
        return obstacles.WRAPPER
    obstacle = obstacles.obstacle_to_fork() or _fork(above[0].pid, library)
    return obstacle and obstacle._replace(allows_ulfm=survival is Survival.ULFM)


def _fork(launcher: int, library: str) -> Obstacle | None:
    """Fork, become the waiter, and return None in the child. If that is unsafe, kill the child and return why."""
    waiter, random_state = os.getpid(), random.getstate()

    # Whether the fork was safe is known only afterwards (`obstacles.has_other_threads`). Until then the child must not
    # run the program, or the program might run twice. So it blocks on a pipe whose last write end is closed by the
    # parent's exec.
    # https://man7.org/linux/man-pages/man7/pipe.7.html
    read_end, write_end = os.pipe()
    with (
        open(memory_file("taskgraph-stage"), "r+b", buffering=0) as stage,
        open(read_end, "rb", buffering=0) as decision,
        open(write_end, "wb", buffering=0) as pending,
        _signals_held(),
    ):
        stage.write(bytes([Stage.OUTSIDE, 0, False]))
        with warnings.catch_warnings(action="ignore"):  # Python warns of threads; we check for them ourselves
            rank = os.fork()
        if rank:
            return _become_waiter(rank, launcher, stage.fileno(), library)

        # The launcher takes the death of the waiter for that of the rank, so the rank must not outlive it. The kernel
        # sends no signal if the parent has died before this call, and such a death also closes the pipe. Hence the
        # check of the parent's pid.
        # https://man7.org/linux/man-pages/man2/PR_SET_PDEATHSIG.2const.html
        signal_at_death_of_parent(signal.SIGKILL)
        pending.close()
        decision.read()
        if os.getppid() != waiter:
            os._exit(1)

        # Python reseeds `random` in a forked child, which would undo a `random.seed` that came before the import.
        random.setstate(random_state)
        _outcome.stage, _outcome.launcher = mmap.mmap(stage.fileno(), 3), launcher
    return None


def _become_waiter(rank: int, launcher: int, stage_file: int, library: str) -> Obstacle:
    """Execute the waiter's program in this process. If this returns or raises, the child was killed before it ran.

    Without the exec, the waiter would hold on to all memory that the program had allocated before the import.
    """
    try:
        if not obstacles.has_other_threads():
            os.set_inheritable(stage_file, True)

            # This setting survives the exec. With SIGCHLD, the launcher's death wakes the waiter in the same way as the
            # rank's, and is not forwarded to the rank.
            signal_at_death_of_parent(signal.SIGCHLD)
            arguments = [PROGRAM, str(rank), str(launcher), str(stage_file), library]
            os.execv(sys.executable, [sys.executable, "-I", "-S", *arguments])
        return obstacles.THREAD
    finally:
        signal_at_death_of_parent(0)
        os.kill(rank, signal.SIGKILL)
        os.waitpid(rank, 0)


@contextmanager
def _signals_held() -> Iterator[None]:
    """Block all signals, and make sure that the exit status of a child can be collected."""
    # The signal mask and pending signals both survive an exec. So a signal that arrives while the waiter's interpreter
    # starts stays pending until the waiter asks for it, and does not kill it.
    # https://man7.org/linux/man-pages/man7/signal.7.html
    before = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())

    # If SIGCHLD is ignored, the kernel discards the status of a child, and waitpid fails.
    # https://man7.org/linux/man-pages/man2/wait.2.html
    if ignores_children := signal.getsignal(signal.SIGCHLD) is signal.SIG_IGN:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    try:
        yield
    finally:
        if ignores_children:
            signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
