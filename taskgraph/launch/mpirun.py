"""Find the launcher of the MPI that the extension was compiled for, and build its command line for a job."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import field
from pathlib import Path

from taskgraph.core.system import ulfm_settings
from taskgraph.core.system.memory_file import memory_file
from taskgraph.core.system.mpi import excluded_components
from taskgraph.core.system.mpi_settings import MCA, ULFM_SETTINGS, effective, site_directory
from taskgraph.core.system.mpi_version import Mpi, built_with
from taskgraph.core.system.network import BTL
from taskgraph.core.system.thread_variables import SUPPLIED
from taskgraph.data_classes import dataclass
from taskgraph.errors import UsageError

_NAMES = ("mpirun", "mpiexec", "mpirun.openmpi", "mpiexec.hydra", "mpirun.mpich", "mpiexec.mpich", "mpirun.intel")
_OPEN_MPI = re.compile(r"\((?:Open MPI|OpenRTE)\) ([\w.]+)")  # OpenRTE: if its name is, for example, mpirun.openmpi
_INTEL = re.compile(r"Intel\(R\) MPI Library[^\n]*?Version ([\w.]+)")
_HYDRA = re.compile(r"HYDRA build details:\s*Version:\s*([\w.]+)")
_ASK_S = 60.0

# Intel's mpirun is a shell script that adapts to the batch system, and then runs mpiexec.hydra as a child, which no
# signal to the script would reach. With this function the script becomes that program instead.
_INTEL_IN_PLACE = 'mpiexec.hydra() { exec "${0%/*}/mpiexec.hydra" "$@"; }; . "$0"'

# PRRTE ends the whole job when a host stops answering. taskgraph detects that sooner and continues without the host, so
# the keep-alive of PRRTE is switched off. Its versions 3 and 4 have different names for it.
_KEEP_SILENT_HOSTS = ("--prtemca", "oob_tcp_keepalive_time", "0", "--prtemca", "prte_keepalive_time", "0")

# Variables in which a batch system or a user lists hosts for Open MPI.
_NAMES_HOSTS = re.compile(r"PBS_NODEFILE|LSB_\w+|PE_HOSTFILE|(PRTE|OMPI)_MCA_\w*(host|rank)file")

# Options with which the user says where ranks run.
_PLACES_RANKS = re.compile(r"oversubscribe|map-by|host|rankfile", re.IGNORECASE)

_SRUN_PLACES_RANKS = re.compile(
    r"(^| )(-[Nwx]|--(nodes|nodelist|nodefile|exclude|ntasks-per-)|(-m ?|--distribution[= ])(cyclic|plane|arbitrary))"
)
_SRUN_IN_BLOCKS = re.compile(r"(^| )(-m ?|--distribution[= ])(block|\*)")

# Variables of the user's environment that a job needs on every host. Open MPI forwards only those named with -x.
_PASSED_ON = re.compile(
    r"TASKGRAPH_(?!NODE$)\w+|PYTHON\w+|(OMP|OPENBLAS|GOTO|MKL|BLIS|NUMEXPR|NUMBA)_NUM_THREADS|VIRTUAL_ENV"
    rf"|{SUPPLIED}|OPENBLAS_CORETYPE|BLIS_ARCH_TYPE|MKL_CBWR|NPY_(DIS|EN)ABLE_CPU_FEATURES|ATEN_CPU_CAPABILITY"
    r"|MKL_ENABLE_INSTRUCTIONS|(ONEDNN|DNNL)_MAX_CPU_ISA"
    r"|(AWS|AZURE|FSSPEC)_\w+|GOOGLE_APPLICATION_CREDENTIALS"
    r"|(UCX|NCCL|RCCL|GLOO|TORCH|PYTORCH|CUDA|CUBLAS|XLA|JAX|HF)_\w+"
)


@dataclass(frozen=True, slots=True)
class Launcher:
    """An MPI launcher.

    Attributes
    ----------
    path
        The path of its program.
    mpi
        The MPI implementation that it belongs to. ``"MPICH"`` for Hydra, which several implementations use.
    """

    path: str
    mpi: Mpi

    @property
    def survives_ranks(self) -> bool:
        """True if a job can continue when one of its ranks dies."""
        return self.mpi.name == "Open MPI" and int(self.mpi.version.split(".")[0]) >= 5

    @property
    def lacks_ulfm(self) -> bool:
        """True if this Open MPI shows that it was built without fault tolerance. It would accept the option for it."""
        settings = Path(self.path).resolve().parent.parent / ULFM_SETTINGS
        return settings.parent.is_dir() and not settings.exists()

    @property
    def daemon(self) -> str:
        """The program that Open MPI runs on other hosts. Version 6 renames it if it brings its own runtime."""
        return "ompi-prted" if Path(self.path).resolve().with_name("ompi-prted").exists() else "prted"

    def line_start(self, *, ulfm: bool) -> list[str]:
        """Return the words with which each command begins. With `ulfm`, the job goes on when a rank dies."""
        if self.mpi.name == "Intel MPI" and _is_script(self.path) and (bash := shutil.which("bash")):
            return [bash, "+o", "posix", "-c", _INTEL_IN_PLACE, self.path]
        is_root = self.mpi.name == "Open MPI" and os.geteuid() == 0
        return [self.path, *(["--allow-run-as-root"] if is_root else []), *(["--with-ft", "ulfm"] if ulfm else [])]


def _is_script(path: str) -> bool:
    with open(path, "rb") as file:
        return re.match(rb"#!.*\b(ba)?sh\b", file.readline(256)) is not None


def find_launcher(built: Mpi, environ: Mapping[str, str]) -> Launcher:
    """Return a launcher of this MPI: one in the directory of this Python, else one on PATH.

    Raises
    ------
    UsageError
        There is none. The message lists the launchers of other MPIs that were found.
    """
    others = []
    for path in _candidates(environ.get("PATH", os.defpath)):
        found = identify_launcher(path, environ)
        if isinstance(found, Launcher) and _belongs(found.mpi, built):
            return found
        others.append(f"{path} ({found.mpi if isinstance(found, Launcher) else found})")
    instead = f"; found: {', '.join(others)}" if others else ""
    instead += (
        ". If only srun starts its programs, as on a Cray, run this in a Slurm job, without --launcher mpirun"
        if shutil.which("srun", path=environ.get("PATH")) is not None
        else ""
    )
    raise UsageError(
        f"cannot find the mpirun of {built}, which taskgraph uses, beside {sys.executable} or on PATH{instead}"
    )


def takes_srun(wanted: str | None, environ: Mapping[str, str]) -> bool:
    """Return whether srun starts the ranks: if the user says so, or in a Slurm job if the MPI has no launcher."""
    if wanted is not None or "SLURM_JOB_ID" not in environ or not shutil.which("srun", path=environ.get("PATH")):
        return wanted == "srun"
    built = built_with()
    try:
        find_launcher(built, environ)
    except UsageError:
        return True
    return False


def _candidates(path: str) -> Iterator[str]:
    places = [str(Path(sys.executable).parent), *path.split(os.pathsep)]
    seen = set()
    for place in places:
        for name in _NAMES:
            found = shutil.which(name, path=place)
            if found is not None and os.path.realpath(found) not in seen:
                seen.add(os.path.realpath(found))
                yield found


def identify_launcher(path: str, environ: Mapping[str, str]) -> Launcher | str:
    """Run a launcher with ``--version`` to identify its MPI. Return a description if that is not possible."""
    try:
        answer = subprocess.run([path, "--version"], capture_output=True, text=True, timeout=_ASK_S, env=dict(environ))
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"which cannot be run: {error}"
    text = answer.stdout + answer.stderr
    for name, pattern in (("Open MPI", _OPEN_MPI), ("Intel MPI", _INTEL), ("MPICH", _HYDRA)):
        if match := pattern.search(text):
            return Launcher(path, Mpi(name, match[1]))
    if answer.returncode:
        first_line, *_ = text.strip().splitlines() or [f"status {answer.returncode}"]
        return f"which fails: {first_line}"
    return "of an unknown MPI"


def _belongs(launcher: Mpi, built: Mpi) -> bool:
    if launcher.name == "MPICH":  # every Hydra can start programs of all MPIs that use its protocol
        return built.name in ("MPICH", "MVAPICH")
    return launcher.fits(built)


@dataclass(frozen=True, slots=True, kw_only=True)
class Where:
    """The hosts and the number of ranks to start.

    Attributes
    ----------
    ranks
        Number of ranks.
    cores
        Number of cores of each host. The hardware threads of a core count once.
    threads
        Number of cores that each rank needs.
    is_confined
        True if the job may use only some CPUs of this machine, as under ``taskset``.
    oversubscribed
        True if some host gets more ranks than cores, even if the other numbers do not show it.
    slots
        Number of ranks for each host. Empty: the launcher chooses the hosts.
    exceeds_slots
        True if these are more than the batch system has given to the job.
    hosts
        Number of hosts.
    is_here
        True if the only host in `slots` is this machine.
    in_slurm
        True if the launcher starts its daemons through Slurm.
    again
        True if a launcher has already started daemons in this allocation.
    is_unbound
        True if each rank may use all CPUs of the job on its host, as the workers of its loaders need.
    """

    ranks: int
    cores: int
    threads: int = 1
    is_confined: bool = False
    oversubscribed: bool = False
    slots: Mapping[str, int] = field(default_factory=dict)
    exceeds_slots: bool = False
    hosts: int = 1
    is_here: bool = False
    in_slurm: bool = False
    again: bool = False
    is_unbound: bool = False

    @property
    def densest(self) -> int:
        """The largest number of ranks on a host."""
        return max([*self.slots.values(), -(-self.ranks // self.hosts)])

    @property
    def is_crowded(self) -> bool:
        """True if some host has fewer cores than ranks."""
        return self.oversubscribed or self.densest > self.cores


def launch_line(
    launcher: Launcher,
    where: Where,
    options: Sequence[str],
    program: Sequence[str],
    environ: Mapping[str, str],
    *,
    ulfm: bool = True,
) -> list[str]:
    """Return the command that starts ranks.

    Parameters
    ----------
    options
        The user's options for the launcher. They come last, so they override ours.
    program
        The program and its arguments.
    environ
        The environment from which variables are forwarded to the ranks.
    ulfm
        Whether the job shall go on when a rank dies, if the launcher can do that.
    """
    words = launcher.line_start(ulfm=ulfm and launcher.survives_ranks and "--with-ft" not in options)
    if launcher.mpi.name == "Open MPI":
        if not (ulfm and launcher.survives_ranks):  # ranks that make way for a relaunch cannot call MPI_Finalize
            mca, runtime = ("--prtemca", "prte") if launcher.survives_ranks else ("--mca", "orte")
            words += [mca, f"{runtime}_allowed_exit_without_sync", "1"]
        else:  # for drivers that start MPI before they import taskgraph
            settings = effective(environ, options, launcher.path)
            for name, value in ulfm_settings.DEFAULTS.items():
                words += [] if MCA + name in settings else ["--mca", name, value]
        words += _open_mpi(launcher, where, options, environ)
        for variable in _passed_on(environ):
            words += ["-x", variable]
    else:
        # Hydra always oversubscribes, and rejects this option of Open MPI, which many commands carry out of habit.
        options = [option for option in options if option not in ("--oversubscribe", "-oversubscribe")]
        entries = [f"{host}:{slots}" for host, slots in where.slots.items()]
        if entries:  # Intel's Hydra ignores the numbers in -hosts
            is_intel = launcher.mpi.name == "Intel MPI"
            words += ["-machinefile", _in_memory(entries)] if is_intel else ["-hosts", ",".join(entries)]
    return [*words, "-n", str(where.ranks), *options, *program]


_LONGEST_ARGUMENT = 100_000
_MOST_NODE_FILES = 16  # a launcher reads its file when it starts
_node_files: list[int] = []


def srun_line(
    srun: str,
    ranks_of: Mapping[str, int],
    cpus_per_rank: int | None,
    options: Sequence[str],
    program: Sequence[str],
    *,
    in_order: bool = False,
) -> list[str]:
    """Return the command by which Slurm itself starts ranks. Each death ends all of them.

    Parameters
    ----------
    cpus_per_rank
        The number of CPUs to which each rank is confined, since ``--cpus-per-task`` implies ``--exact``. With None, the
        ranks may use all CPUs of the job.
    in_order
        Whether the ranks must be numbered in the order of `ranks_of`. By itself Slurm takes the order of its
        configuration, and from version 26.05 on that of the network's topology.
    """
    counts = set(ranks_of.values())
    lists_ranks = in_order and len(ranks_of) > 1 and not _SRUN_PLACES_RANKS.search(" ".join(options))
    if lists_ranks and _SRUN_IN_BLOCKS.search(" ".join(options)):  # the list has blocks too, and the last option counts
        options = [*options, "--distribution=arbitrary"]
    if len(counts) == 1 and not lists_ranks:
        places = [f"--nodes={len(ranks_of)}", f"--nodelist={','.join(ranks_of)}", f"--ntasks-per-node={counts.pop()}"]
    else:
        each_rank = [host for host, ranks in ranks_of.items() for _ in range(ranks)]
        places = ["--distribution=arbitrary", f"--nodelist={_node_list(each_rank)}"]
    ours = ["--overlap", "--kill-on-bad-exit=1", "--export=ALL"]
    if cpus_per_rank is not None:
        ours.append(f"--cpus-per-task={cpus_per_rank}")
    return [srun, *ours, f"--ntasks={sum(ranks_of.values())}", *places, *options, *program]


def _node_list(hosts: Sequence[str]) -> str:
    """Return hosts for srun: as a list, or as a file in the memory of this process if that is too long for Linux."""
    return listed if len(listed := ",".join(hosts)) <= _LONGEST_ARGUMENT else _in_memory(hosts)


def _in_memory(hosts: Sequence[str]) -> str:
    """Return the path of a file in the memory of this process that has a line for each host."""
    _node_files.append(descriptor := memory_file("nodelist"))
    if len(_node_files) > _MOST_NODE_FILES:
        os.close(_node_files.pop(0))
    with open(descriptor, "w", encoding="utf-8", closefd=False) as file:
        file.writelines(f"{host}\n" for host in hosts)
    return f"/proc/{os.getpid()}/fd/{descriptor}"


def keeps_children(where: Where, options: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Return True if the launcher has a child for as long as any rank runs: a rank, or srun.

    The daemons that it starts with ssh are no children of it.
    """
    return where.in_slurm or _is_on_one_machine(where, options, environ)


def _open_mpi(launcher: Launcher, where: Where, options: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    option_text = " ".join(options)
    words: list[str] = []
    is_here = _is_on_one_machine(where, options, environ)
    words += [] if "bind-to" in option_text else _binding(where, option_text, is_here=is_here)
    if is_here and not _chooses_components(launcher, options, environ):
        # Drivers that start MPI before the job need this as an option.
        words += ["--mca", "btl", excluded_components(where.ranks)]
    if where.slots:
        words += ["--host", ",".join(f"{host}:{slots}" for host, slots in where.slots.items())]
        if where.exceeds_slots and not _PLACES_RANKS.search(option_text):
            words += ["--oversubscribe"]  # Open MPI takes the slots from Slurm, whatever --host says
    elif (where.is_crowded or (is_here and not where.in_slurm)) and not _PLACES_RANKS.search(option_text):
        # Open MPI may count fewer cores than we do. With this option, version 5 binds no rank.
        words += ["--oversubscribe"]
    if launcher.survives_ranks and where.hosts > 1:
        words += _KEEP_SILENT_HOSTS
        words += ["--prtemca", "plm_slurm_args", _srun(where, environ)] if where.in_slurm else []
    if where.in_slurm and where.hosts > 1:
        words += _wrapped_daemons(launcher, option_text, environ)
    return words


def _wrapped_daemons(launcher: Launcher, option_text: str, environ: Mapping[str, str]) -> list[str]:
    """Return the options by which the daemons outlive Slurm's SIGTERM, unless the user starts them in another way."""
    if not launcher.survives_ranks or re.search("launch.agent", " ".join([option_text, *environ])):
        return []
    agent = [sys.executable, "-I", "-S", str(Path(__file__).with_name("daemon_wrapper.py")), launcher.daemon]
    if any(" " in word for word in agent):  # Open MPI splits the command at spaces, and knows no quotes
        return []
    return ["--prtemca", "prte_launch_agent", " ".join(agent)]


def _binding(where: Where, option_text: str, *, is_here: bool) -> list[str]:
    """Return how to bind ranks. By itself Open MPI gives each one core, also outside of the allowed ones."""
    if where.is_crowded or where.is_unbound or (is_here and where.is_confined):
        return ["--bind-to", "none"]
    if where.threads == 1 or "PE=" in option_text.upper():
        return []
    fits = where.densest * where.threads <= where.cores and not _PLACES_RANKS.search(option_text)
    return ["--map-by", f"slot:PE={where.threads}"] if fits and where.in_slurm else ["--bind-to", "none"]


def _is_on_one_machine(where: Where, options: Sequence[str], environ: Mapping[str, str]) -> bool:
    """Return True if neither the options nor a batch system name hosts, so that all ranks start on this machine."""
    if where.is_here:
        return True
    named = re.search(r"host|machinefile|rankfile|(^| )-H\b", " ".join(options))
    return where.hosts == 1 and not where.slots and not named and not any(map(_NAMES_HOSTS.fullmatch, environ))


def _chooses_components(launcher: Launcher, options: Sequence[str], environ: Mapping[str, str]) -> bool:
    is_known = site_directory(environ, launcher.path) is not None
    return not is_known or "btl" in " ".join(options) or BTL in effective(environ, options, launcher.path)


def _srun(where: Where, environ: Mapping[str, str]) -> str:
    """Return the options for srun.

    ``--no-kill`` keeps the job when a host fails. After such a loss srun would wait forever for resources that still
    count as in use, unless it gets ``--overlap``.

    The launcher's option overrides its variable, so the variable's value is repeated here. Slurm 23.11 and later set it
    to ``--external-launcher``, without which the daemons would not get all CPUs and GPUs of their hosts.
    """
    inherited = environ.get("PRTE_MCA_plm_slurm_args") or environ.get("OMPI_MCA_plm_slurm_args", "")
    ours = ["--no-kill", "--overlap"] if where.again else ["--no-kill"]
    return " ".join([*inherited.split(), *ours])


def _passed_on(environ: Mapping[str, str]) -> list[str]:
    of_host = {"CUDA_VISIBLE_DEVICES"} if environ.keys() & {"SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID"} else set()
    of_check = {"LD_PRELOAD", "TG_OUTER_JOURNAL"} if "TG_OUTER_JOURNAL" in environ else set()  # see `files_as_found`
    return sorted(name for name in environ.keys() - of_host if _PASSED_ON.fullmatch(name) or name in of_check)
