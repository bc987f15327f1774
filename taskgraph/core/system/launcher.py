"""The MPI launcher that started this process: its family, its processes, and its fault tolerance.

This module reads only the environment and ``/proc``, so it works before MPI starts.
"""

from __future__ import annotations

import logging
import os
import re
import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from taskgraph.config import from_environment
from taskgraph.core.program_needs import OF_GRAPHS, ProgramNeeds
from taskgraph.core.system.processes import Process, ancestors, children, name
from taskgraph.core.system.survival import UCX_ADVICE, has_ulfm, survives
from taskgraph.data_classes import NamedTuple, dataclass

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Launched:
    """What the environment says about the launcher of this rank.

    Attributes
    ----------
    size
        Number of ranks; None if the environment does not contain it.
    launcher
        The name of the launcher's family, for messages.
    """

    size: int | None
    launcher: str


class Obstacle(NamedTuple):
    """Why a rank under plain ``mpirun`` has no waiter."""

    reason: str
    """It follows "because" in a warning."""
    remedy: str = ""
    """What removes the obstacle, if the user can."""
    allows_ulfm: bool = True
    """Whether ``--with-ft ulfm`` is a way out."""
    allows_ucx: bool = False
    """Whether the option ``ucx_recovery`` may be one."""


class _Family(NamedTuple):
    launcher: str
    """Its name for people."""
    rank: str
    """The variable with the number of the rank."""
    size: str | None
    """The variable with the number of ranks; None: there is none."""
    also: tuple[str, ...] = ()
    """Other variables that have to be set, because another family has the first two as well."""


PRTERUN = "OMPI_PRTERUN"
"""Names the program that Open MPI 5's ``mpirun`` executes in place of its own launcher."""

LONE_RANK = "TG_LONE_RANK"
"""Is 1 in a single rank from which ``taskgraph run`` has hidden the variables of Open MPI."""

# The first family whose variables are all set counts. SLURM_PROCID is not used, because batch scripts have it too.
_FAMILIES = (
    _Family("Open MPI", "OMPI_COMM_WORLD_RANK", "OMPI_COMM_WORLD_SIZE"),
    _Family("MVAPICH", "MV2_COMM_WORLD_RANK", "MV2_COMM_WORLD_SIZE"),
    _Family("MPICH or Intel MPI", "PMI_RANK", "PMI_SIZE", also=("MPI_LOCALRANKID",)),  # their Hydra
    _Family("PMI", "PMI_RANK", "PMI_SIZE"),  # srun --mpi=pmi2
    _Family("srun --mpi=pmix", "PMIX_RANK", "SLURM_STEP_NUM_TASKS"),
    _Family("PMIx", "PMIX_RANK", None),
)

LOCAL_RANK_OF_PARENT = "TG_LOCAL_RANK"
"""Gives a rank's child, which does not see the launcher's variables, the device of its rank."""

# That of Slurm comes last: under another launcher it counts the launcher's daemons.
_LOCAL_RANKS = (
    "OMPI_COMM_WORLD_LOCAL_RANK",
    "MV2_COMM_WORLD_LOCAL_RANK",
    "MPI_LOCALRANKID",
    "PALS_LOCAL_RANKID",
    LOCAL_RANK_OF_PARENT,
    "SLURM_LOCALID",
)

# The kernel truncates command names to 15 characters.
_LAUNCHERS = frozenset(
    command[:15]
    for command in (
        "mpirun",
        "mpiexec",
        "mpiexec.hydra",
        "mpiexec.gforker",
        "mpirun.openmpi",
        "mpiexec.openmpi",
        "mpirun.mpich",
        "mpiexec.mpich",
        "orterun",
        "orted",
        "oshrun",
        "prterun",
        "prterun-bin",
        "prun",
        "prte",
        "prted",
        "ompi-prterun",
        "ompi-prted",
        "hydra_pmi_proxy",
        "hydra_bstrap_proxy",
        "pmi_proxy",
        "slurmstepd",
    )
)

_RANKS_HERE = re.compile(rb"(?:^|\0)OMPI_COMM_WORLD_LOCAL_SIZE=(\d+)\0")

LAUNCHERS_OWN = ("PMIX_", "PMI_", "OMPI_", "PRTE_", "HYDRA_", "HYDI_", "MPIR_CVAR_", "I_MPI_")
"""Prefixes of the variables that a launcher sets for its ranks, or a user for MPI. MPI would treat any process that
inherits them as a rank, and the launcher would wait for it."""

_CONNECTION = re.compile(r"PMIX_(NAMESPACE|SERVER_URI\d*)|PMI_(FD|PORT)|PRTE_LAUNCHED")
"""The variables by which a process finds the launcher, and claims to be one of its ranks."""


@contextmanager
def hidden_from_children(*, keeps_environ: bool) -> Iterator[None]:
    """Let the programs that this rank starts within this context use MPI for themselves. MPI must be running.

    With the launcher's variables they would connect to it as this rank, and die or hang in ``MPI_Init``.

    Parameters
    ----------
    keeps_environ
        Leave `os.environ` as it is, and so the children that get a copy of it. A loop saves its changes as state.
    """
    hidden = {variable: value for variable, value in os.environ.items() if _CONNECTION.fullmatch(variable)}
    for variable in hidden:
        if keeps_environ:
            os.unsetenv(variable)
        else:
            del os.environ[variable]
    try:
        yield
    finally:
        os.environ.update(hidden)


def detect(environ: Mapping[str, str]) -> Launched | None:
    """Return the launcher that started this process as a rank, or None.

    Parameters
    ----------
    environ
        Usually ``os.environ``.

    Returns
    -------
    Launched or None
        None for a plain ``python driver.py``, even in a Slurm batch script.
    """
    if is_lone_rank(environ):
        return Launched(size=1, launcher="Open MPI")
    for family in _FAMILIES:
        needed = [variable for variable in (family.rank, family.size, *family.also) if variable is not None]
        if not all(environ.get(variable, "").isdigit() for variable in needed):
            continue
        return Launched(size=None if family.size is None else int(environ[family.size]), launcher=family.launcher)
    return None


def is_lone_rank(environ: Mapping[str, str]) -> bool:
    """Return whether an environment is that of a single rank of Open MPI whose variables are hidden."""
    return environ.get(LONE_RANK) == "1" and environ.get("PMIX_RANK") == "0" and "OMPI_COMM_WORLD_RANK" not in environ


def rank_in(environ: Mapping[str, str]) -> int | None:
    """Return the number of the rank that has an environment, or None."""
    return next((int(environ[one.rank]) for one in _FAMILIES if environ.get(one.rank, "").isdigit()), None)


def local_rank_in(environ: Mapping[str, str]) -> int:
    """Return the position of the rank that has an environment among those of its machine. MPI need not be running."""
    return next((int(environ[name]) for name in _LOCAL_RANKS if environ.get(name, "").isdigit()), 0)


def usable_cpus() -> set[int]:
    """Return the CPUs that the ranks of this machine may use, whichever of them the launcher has bound this one to."""
    cpus = os.sched_getaffinity(0)
    for launcher in launchers(Process.current())[:1]:
        with suppress(OSError):
            cpus |= os.sched_getaffinity(launcher.pid)
    return cpus


def launchers(process: Process) -> tuple[Process, ...]:
    """Return the launcher processes on this machine that started a rank, the nearest first.

    Scripts and tools may run between the rank and its launcher. Several launcher processes may follow each other: a
    daemon or proxy, ``mpiexec``, and a script that started it. Their ancestors do not belong to the job. The result is
    empty if there is no launcher.
    """
    found: list[Process] = []
    for ancestor in ancestors(process):
        if name(ancestor) in _LAUNCHERS:
            found.append(ancestor)
        elif found:
            break
    return tuple(found)


def has_lost_rank(pid: int) -> bool:
    """Return True if some of the ranks that a launcher of Open MPI has started on this machine have ended.

    Each rank has the number of all of them in its environment.
    """
    numbers = []
    for child in children(pid):
        with suppress(OSError):  # it has just ended
            found = _RANKS_HERE.search(Path(f"/proc/{child.pid}/environ").read_bytes())
            numbers += [int(found[1])] if found else []
    return len(numbers) < max(numbers, default=0)


def abort_hydra(environ: Mapping[str, str], status: int) -> None:
    """Have the launcher of MPICH or Intel MPI end all ranks, if it has started this one. MPI must not have started.

    Hydra ignores the exit of such a rank, and the others would wait for it in ``MPI_Init``.
    """
    is_rank = os.getppid() in (one.pid for one in launchers(Process.current()))  # a rank's child has the variables too
    if is_rank and "MPI_LOCALRANKID" in environ and environ.get("PMI_FD", "").isdigit():
        with suppress(OSError):
            os.write(int(environ["PMI_FD"]), f"cmd=abort exitcode={status}\n".encode())


def terminal(process: Process) -> bool:
    """Return True if the standard error of a process is a terminal, judged by its link in ``/proc``.

    Launchers connect their ranks to pipes, so only the launcher itself may have the user's terminal.
    """
    try:
        target = os.readlink(f"/proc/{process.pid}/fd/2")
    except OSError:
        return False
    return target == "/dev/console" or target.startswith(("/dev/pts/", "/dev/tty"))


def returns_0_without_ranks(launched_by: Sequence[Process], environ: Mapping[str, str]) -> bool:
    """Return True if the launcher takes the death of all ranks for a success, and runs no other job.

    The daemons ``prte`` and ``prted`` may run others.
    """
    return has_ulfm(environ) and _is_mpirun(launched_by)


def returns_0_without_daemon(launched_by: Sequence[Process], environ: Mapping[str, str]) -> bool:
    """Return True if the parent is a launcher that exits with 0 after losing a daemon."""
    return "PRTE_LAUNCHED" in environ and environ.get("OMPI_VERSION", "5").startswith("5") and _is_mpirun(launched_by)


def _is_mpirun(launched_by: Sequence[Process]) -> bool:
    return bool(launched_by) and name(launched_by[0]).startswith(("mpirun", "mpiexec", "prterun", "ompi-prterun"))


def survivable_command(ranks: int, argv: Sequence[str]) -> str:
    """Return the command line that starts the program `argv` so that the job survives the death of ranks."""
    python, *arguments = argv or ["python", "driver.py"]
    return shlex.join(["mpirun", "--with-ft", "ulfm", "-n", str(ranks), Path(python).name, *arguments])


def _supervised_command(ranks: int, argv: Sequence[str]) -> str:
    is_plain = len(argv) < 2 or argv[1].endswith(".py")  # else only "python" shows where the program begins
    return shlex.join(["taskgraph", "run", "-n", str(ranks), *([] if is_plain else ["python"]), *argv[1:]])


def warn_of_lost_daemons(
    ranks: int, machines: int, environ: Mapping[str, str], argv: Sequence[str], *, has_ft_option: bool
) -> None:
    """Log a warning if Open MPI's launcher ends the job when it loses a host.

    Version 6 goes on if it was given ``--with-ft``.
    """
    if machines == 1 or "PRTE_LAUNCHED" not in environ or from_environment("supervised", environ):
        return
    loses = f"this job runs on {machines} hosts. If mpirun loses one, or its daemon there, it ends the job"
    supervised, prterun = _supervised_command(ranks, argv), Path(sys.executable).with_name("taskgraph-prterun")
    remedy = f"export {PRTERUN}={shlex.quote(str(prterun))} before mpirun, or " if prterun.exists() else ""
    if environ.get("OMPI_VERSION", "5").startswith("5"):
        log.warning("%s; to survive that, %sstart it with: %s", loses, remedy, supervised)
    elif not has_ft_option:
        log.warning("%s; to survive that, pass --with-ft ulfm to mpirun, or start it with: %s", loses, supervised)


def warn_of_lone_tasks(environ: Mapping[str, str]) -> None:
    """Log a warning if srun has started several processes that no launcher of MPI connects."""
    tasks = environ.get("SLURM_STEP_NUM_TASKS", "1")
    if tasks != "1" and environ.get("SLURM_PROCID") == "0":
        log.warning(
            "srun has started %s processes without PMI, so each is a job of its own. To make them one job, pass "
            "--mpi=pmix or --mpi=pmi2 to srun, or use 'taskgraph run'",
            tasks,
        )


def warn_of_mortality(
    ranks: int,
    environ: Mapping[str, str],
    argv: Sequence[str],
    needs: ProgramNeeds = OF_GRAPHS,
    obstacle: Obstacle | None = None,
) -> None:
    """Log a warning if the death of one rank ends the job.

    There is no warning for a job of one rank. ``taskgraph run`` launches the job again, so there is one only if it has
    expected a recovery in place. `obstacle` says why some rank has no waiter.
    """
    if ranks == 1:
        return
    supervised = _supervised_command(ranks, argv)
    if from_environment("supervised", environ):
        if obstacle is not None and needs.recovers_in_place:
            log.warning("if a rank dies, the job is relaunched: %s", obstacle.reason)
    elif not needs.recovers_in_place:
        log.warning("this job ends when one of its ranks dies; to survive that, start it with: %s", supervised)
    elif obstacle is not None or not survives(environ):
        because, remedy, allows_ulfm, allows_ucx = obstacle or Obstacle("")
        allows_ulfm &= "PRTE_LAUNCHED" in environ  # only the launcher of Open MPI 5 or later has that option
        start = f"start it with: {survivable_command(ranks, argv) if allows_ulfm else supervised}"
        advice = f"{remedy}, or {start}" if remedy and allows_ulfm else remedy or start
        if allows_ucx:
            advice += f". {UCX_ADVICE}"
        because = because and f", because {because}"
        log.warning("this job ends when one of its ranks dies%s; to survive that, %s", because, advice)
