"""The Slurm allocation of a batch job: its hosts, which of them respond, and the state of the job."""

from __future__ import annotations

import glob
import itertools
import math
import re
import shutil
import signal
import socket
import subprocess
import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from enum import Enum, auto

from taskgraph.core.system.addresses import takes_connection
from taskgraph.core.system.mpi_version import Mpi
from taskgraph.core.system.processes import Process, all_processes, blocked, environment_of
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.errors import UsageError

_ASK_S = 30.0
_CONFIGURATIONS = ("/etc/slurm/slurm.conf", "/run/slurm/conf/slurm.conf")  # the second on a site without config files
_ANSWER_S = 3.0
_LOCAL = {"SCONTROL_LOCAL": "1"}
"""Spares the controller a second request, about federations."""
_SLURMD_PORT = 6818
_KILL_WAIT_S = 30
_LIVES = ("RUNNING", "SUSPENDED", "STOPPED", "CONFIGURING", "RESIZING", "SIGNALING", "STAGE_OUT")
_ENDED_BY_SLURM = ("TimeLimit", "NodeDown")
_COUNTS = re.compile(r"(\d+)(?:\(x(\d+)\))?")
_RANGES = re.compile(r"\d+(-\d+)?(,\d+(-\d+)?)*")
_TEXTS_OF_USER = re.compile(r"\sJobName=.*?(?=\sUserId=\S+ GroupId=)|\s(?:Command|SubmitLine|Comment)=.*", re.DOTALL)


@dataclass(frozen=True, slots=True)
class Allocation:
    """The resources that Slurm has allocated to this job.

    Attributes
    ----------
    job
        The id of the job, as `job_id` returns it.
    slots
        Number of ranks for each host, in Slurm's order.
    cores
        Number of CPUs that Slurm counts on this host. Hardware threads may count.
    """

    job: str
    slots: Mapping[str, int]
    cores: int

    @property
    def ranks(self) -> int:
        """Number of ranks on all hosts."""
        return sum(self.slots.values())


def allocation(environ: Mapping[str, str]) -> Allocation | None:
    """Return the allocation that this process runs in; None if there is none.

    Raises
    ------
    UsageError
        Slurm's variables cannot be read.
    """
    nodes = environ.get("SLURM_JOB_NODELIST")
    if not nodes or not environ.get("SLURM_JOB_ID", "").isdigit():
        return None
    hosts = expand_hosts(nodes)
    counts = expand_counts(environ.get("SLURM_TASKS_PER_NODE") or environ.get("SLURM_JOB_CPUS_PER_NODE") or "1")
    counts = (counts + counts[-1:] * len(hosts))[: len(hosts)]
    cores = environ.get("SLURM_CPUS_ON_NODE", "")
    slots = dict(zip(hosts, counts, strict=True))
    return Allocation(job_id(environ), slots, int(cores) if cores.isdigit() else max(counts))


def cpus_of_hosts(hosts: Iterable[str], environ: Mapping[str, str]) -> dict[str, int]:
    """Return how many CPUs the job has on each host, given all its hosts in Slurm's order. Empty: not known."""
    counts = environ.get("SLURM_JOB_CPUS_PER_NODE")
    return dict(zip(hosts, expand_counts(counts), strict=False)) if counts else {}


def find_srun(environ: Mapping[str, str]) -> str:
    """Return the path of ``srun``. Raises UsageError."""
    found = shutil.which("srun", path=environ.get("PATH"))
    if found is None:
        raise UsageError(
            "this is a Slurm job, but srun is not on PATH: load the Slurm module. With several hosts, start "
            "'taskgraph run' outside of a container, and the program in it: taskgraph run -- apptainer exec ..."
        )
    return found


def job_id(environ: Mapping[str, str]) -> str:
    """Return the id by which ``scontrol`` knows this batch job, and no other.

    One task of an array has the ``SLURM_JOB_ID`` of the whole array, so a task is named as ``<array>_<task>``.
    """
    array, task = environ.get("SLURM_ARRAY_JOB_ID", ""), environ.get("SLURM_ARRAY_TASK_ID", "")
    return f"{array}_{task}" if array.isdigit() and task.isdigit() else environ["SLURM_JOB_ID"]


def expand_hosts(text: str) -> list[str]:
    """Parse Slurm's list of hosts, such as ``gpu[08-10,12],login``.

    ``scontrol show hostnames`` does the same, but a container has only Slurm's variables.

    Raises
    ------
    UsageError
        The text does not have this form.
    """
    hosts: list[str] = []
    for pattern in re.findall(r"(?:[^,\[]|\[[^\]]*\])+", text):
        pieces = re.split(r"\[([^\]]*)\]", pattern)
        choices = [_numbers(piece) if at % 2 else [piece] for at, piece in enumerate(pieces)]
        hosts += map("".join, itertools.product(*choices))
    return hosts


def _numbers(ranges: str) -> list[str]:
    if not _RANGES.fullmatch(ranges):
        raise UsageError(f"[{ranges}] in Slurm's list of hosts cannot be read: expected something like [08-10,12]")
    ends = (one.split("-") for one in ranges.split(","))
    return [str(number).zfill(len(one[0])) for one in ends for number in range(int(one[0]), int(one[-1]) + 1)]


def mpi_option(mpi: Mpi, environ: Mapping[str, str]) -> list[str]:
    """Return the option by which srun connects the ranks of an MPI, unless the site's default does that.

    Without one, each rank would be a job of its own.
    """
    chosen = environ.get("SLURM_MPI_TYPE")
    if chosen not in (None, "none"):  # the interactive step of salloc sets it to none, which overrides the default
        return []
    with suppress(UsageError):
        default = re.search(r"^MpiDefault\s*=\s*(\S+)", _ask(["scontrol", "show", "config"], environ), re.MULTILINE)
        if default is None and chosen is None:
            return []
        if default is not None and _connects(default[1], mpi):
            return [f"--mpi={default[1]}"] if chosen else []
    is_cray = "CRAY_MPICH_VERSION" in environ
    return [f"--mpi={'pmix' if mpi.name == 'Open MPI' else 'cray_shasta' if is_cray else 'pmi2'}"]


def _connects(plugin: str, mpi: Mpi) -> bool:
    if mpi.name == "Open MPI" and int(mpi.version.split(".")[0]) >= 5:  # it has dropped PMI-1 and PMI-2
        return plugin.startswith("pmix")
    return plugin not in ("none", "(null)")


def expand_counts(text: str) -> list[int]:
    """Parse Slurm's list of one number per host, such as ``2(x3),1``.

    Raises
    ------
    UsageError
        The text does not have this form.
    """
    counts: list[int] = []
    for part in text.split(","):
        match = _COUNTS.fullmatch(part)
        if match is None:
            raise UsageError(f"SLURM_TASKS_PER_NODE={text!r} cannot be read: expected something like '2(x3),1'")
        counts += [int(match[1])] * int(match[2] or 1)
    return counts


def live_hosts(hosts: Sequence[str], environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the hosts that still belong to the job, and whose slurmd accepts a connection within 3 s."""
    with suppress(UsageError, KeyError):
        if ours := expand_hosts(_fields(environ)["NodeList"]):
            hosts = [host for host in hosts if host in ours]
    lost = lost_hosts(hosts, environ)
    return tuple(host for host in hosts if host not in lost)


def lost_hosts(hosts: Sequence[str], environ: Mapping[str, str], limit_s: float = _ANSWER_S) -> list[str]:
    """Return the hosts whose slurmd accepts no connection within a time."""
    port, known = slurmd_port(environ), addresses(hosts, environ)
    if not known:  # Slurm has not answered, and a name that only Slurm can resolve is no sign of a loss
        hosts = list(filter(_is_resolved, hosts))
    with ThreadPoolExecutor(64) as pool:
        answers = list(pool.map(lambda host: takes_connection(f"{known.get(host, host)}:{port}", limit_s), hosts))
    return [host for host, answered in zip(hosts, answers, strict=True) if not answered]


def _is_resolved(host: str) -> bool:
    with suppress(OSError):
        return bool(socket.getaddrinfo(host, None))
    return False


def addresses(hosts: Sequence[str], environ: Mapping[str, str]) -> dict[str, str]:
    """Return the address by which Slurm reaches each host. Its name may be known to nobody else."""
    try:
        nodes = _ask(["scontrol", "-o", "show", "node", ",".join(hosts)], {**environ, **_LOCAL}, 10.0) if hosts else ""
    except UsageError:
        return {}
    return dict(re.findall(r"^NodeName=(\S+) .*?\bNodeAddr=(\S+)", nodes, re.MULTILINE))


def slurmd_port(environ: Mapping[str, str]) -> int:
    """Return the port of slurmd on every host."""
    return _setting("SlurmdPort", environ) or _SLURMD_PORT


def _setting(name: str, environ: Mapping[str, str]) -> int | None:
    """Return a number from Slurm's configuration. The controller is asked only if its file does not tell."""
    pattern, text = re.compile(rf"^\s*{name}\s*=\s*(\d+)", re.MULTILINE | re.IGNORECASE), configuration(environ)
    if not pattern.search(text) and (not text or re.search(r"^\s*include\s", text, re.MULTILINE | re.IGNORECASE)):
        with suppress(UsageError):
            text = _ask(["scontrol", "show", "config"], environ)
    return next(map(int, reversed(pattern.findall(text))), None)


def configuration(environ: Mapping[str, str]) -> str:
    """Return the text of ``slurm.conf``, without comments. Empty: it cannot be read."""
    for path in [environ["SLURM_CONF"]] if "SLURM_CONF" in environ else _CONFIGURATIONS:
        with suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
            return re.sub("#.*", "", file.read())
    return ""


class BatchState(Enum):
    """The state of the batch job that a process was started in."""

    RUNS = auto()
    """The job runs, or its state is unknown."""
    DESERTED = auto()
    """Slurm has removed the host of the batch script from the job, but keeps the job running. It will never finish."""
    OVER = auto()
    """The job has ended, or was requeued."""


def in_batch_job(environ: Mapping[str, str]) -> bool:
    """Return True if a process with this environment was started in a batch job."""
    return environ.get("SLURM_JOB_ID", "").isdigit()


def batch_state(environ: Mapping[str, str]) -> BatchState:
    """Ask Slurm for the state of the batch job that a process with this environment was started in."""
    if not in_batch_job(environ):
        return BatchState.RUNS
    try:
        fields = _fields(environ)
        if fields.get("JobState") not in _LIVES or _is_queued_again(fields, environ):
            return BatchState.OVER
        hosts = expand_hosts(fields.get("NodeList", ""))
    except UsageError as error:  # an invalid id: the job ended long ago
        return BatchState.OVER if "Invalid job id" in str(error) else BatchState.RUNS
    return BatchState.DESERTED if hosts and fields.get("BatchHost", hosts[0]) not in hosts else BatchState.RUNS


def is_ending(environ: Mapping[str, str]) -> bool:
    """Return whether Slurm is ending the batch job. Raises UsageError if it does not answer."""
    fields = _fields(environ)
    return fields["JobState"] not in _LIVES or _is_queued_again(fields, environ)


def restarts(environ: Mapping[str, str]) -> int:
    """Return how often the batch job had been restarted when this run of its script began."""
    return int(environ.get("SLURM_RESTART_COUNT") or 0)


def _is_queued_again(fields: Mapping[str, str], environ: Mapping[str, str]) -> bool:
    return int(fields.get("Restarts", restarts(environ))) != restarts(environ)


class RequeueState(NamedTuple):
    """Whether a batch job has been requeued since this run began, and whether it may be.

    Attributes
    ----------
    error_file
        A pattern for `glob` that matches the file to which Slurm writes its notices. Empty: Slurm does not say.
    """

    is_queued: bool
    is_allowed: bool
    error_file: str


def requeue_state(environ: Mapping[str, str], limit_s: float) -> RequeueState:
    """Ask Slurm for the state of the batch job. Raises UsageError."""
    shown = _ask(["scontrol", "show", "job", job_id(environ)], {**environ, **_LOCAL}, limit_s)
    fields = _checked(parse_job(shown))
    return RequeueState(_is_queued_again(fields, environ), fields.get("Requeue") == "1", error_file(shown, environ))


def error_file(shown: str, environ: Mapping[str, str]) -> str:
    """Return a pattern for the error file that ``scontrol show job`` names.

    From 25.11 on, ``StdErr`` is blank unless the user has set it. Older versions leave some placeholders unexpanded.
    """
    paths = dict(re.findall(r"^ +(StdErr|StdOut)=(.*)$", shown, re.MULTILINE))

    def expand(found: re.Match[str]) -> str:
        number = environ["SLURM_JOB_ID"].zfill(int(found[1] or 0))
        return {"%": "%", "j": number, "J": f"{number}*"}.get(found[2], "*")

    return re.sub(r"%(\d*)([%a-zA-Z])", expand, glob.escape(paths.get("StdErr") or paths.get("StdOut", "")))


def batch_shell(environ: Mapping[str, str]) -> Process | None:
    """Return the process of the batch script, if it runs on this machine."""
    for process in all_processes():
        with suppress(OSError):  # it belongs to another user, or has just ended
            its = environment_of(process)
            is_task = its.get("SLURM_TASK_PID") == str(process.pid) and "SLURM_STEP_ID" not in its
            if is_task and its.get("SLURM_JOB_ID") == environ["SLURM_JOB_ID"]:
                return process
    return None


def kill_wait_s(environ: Mapping[str, str]) -> float:
    """Return the seconds between SIGTERM and SIGKILL when Slurm ends a job."""
    return _setting("KillWait", environ) or _KILL_WAIT_S


class BatchFate(Enum):
    """What becomes of a batch job whose program has stopped before its end."""

    CANCELLED = auto()
    """Somebody has cancelled it. A requeue would bring it back."""
    QUEUED = auto()
    """Slurm has requeued it. It refuses a second requeue, unless the job was cancelled meanwhile."""
    TO_BE_QUEUED = auto()
    """It ends unless it is requeued."""


def fate(environ: Mapping[str, str]) -> BatchFate:
    """Ask Slurm what becomes of the batch job.

    Raises
    ------
    UsageError
        Slurm does not answer.
    """
    return shown_fate(_fields({**environ, "SLURM_TIME_FORMAT": "%s"}), environ.get("SLURM_RESTART_COUNT", "0"))


def shown_fate(fields: Mapping[str, str], restarts: str) -> BatchFate:
    """Return what the fields of ``scontrol show job`` say of a job whose batch script still runs.

    As long as the batch script runs, the state is ``COMPLETING`` whatever ends the job, and the signal is SIGTERM. So a
    cancellation is an end for which Slurm shows no reason of its own.

    Parameters
    ----------
    fields
        With times in seconds since 1970.
    restarts
        How often the job had been requeued when this run began.
    """
    if fields.get("JobState") == "CANCELLED":
        return BatchFate.CANCELLED
    if fields.get("Restarts", restarts) != restarts:
        return BatchFate.QUEUED
    if fields.get("JobState") in _LIVES or fields.get("Reason") in _ENDED_BY_SLURM:
        return BatchFate.TO_BE_QUEUED
    # Slurm sets PreemptTime when the grace time begins, and again when it ends the job. `scancel` within the grace time
    # sets only EndTime. The two come from separate readings of the clock.
    preempted, ended = fields.get("PreemptTime", ""), fields.get("EndTime", "")
    is_preempted = preempted.isdecimal() and ended.isdecimal() and int(ended) - int(preempted) <= 1
    return BatchFate.TO_BE_QUEUED if is_preempted else BatchFate.CANCELLED


def seconds_left(environ: Mapping[str, str], known_s: float = math.inf) -> float:
    """Return the time until Slurm ends the batch job, or infinity. `known_s` counts if Slurm does not answer."""
    if not in_batch_job(environ):
        return math.inf
    asked_at = time.monotonic()
    try:
        end = _fields({**environ, "SLURM_TIME_FORMAT": "%s"}).get("EndTime", "")
    except UsageError:
        if known_s < math.inf:
            return known_s - (time.monotonic() - asked_at)
        # A container has only the variable, which Slurm sets from version 23.02 on.
        end = environ.get("SLURM_JOB_END_TIME", "")
    return int(end) - time.time() if end.isdecimal() else math.inf  # a job without a limit ends at "Unknown"


def requeue_deserted(environ: Mapping[str, str]) -> bool:
    """Requeue the batch job if it is deserted, and return True if this was done.

    It is not done if the user did not submit the job with ``--requeue`` or has cancelled it, or if another process has
    already done it.

    Raises
    ------
    UsageError
        Slurm refuses, or does not answer.
    """
    if batch_state(environ) is not BatchState.DESERTED or _fields(environ).get("Requeue") != "1":
        return False
    return requeue(job_id(environ), environ)


def _fields(environ: Mapping[str, str]) -> dict[str, str]:
    return _checked(parse_job(_ask(["scontrol", "-o", "show", "job", job_id(environ)], {**environ, **_LOCAL})))


def _checked(fields: dict[str, str]) -> dict[str, str]:
    if not fields.get("JobState"):
        raise UsageError("scontrol does not show the state of the job")
    return fields


def parse_job(line: str) -> dict[str, str]:
    """Return the fields that Slurm itself has set in a line of ``scontrol -o show job``.

    Slurm does not quote the texts of the user, so an argument ``EndTime=100`` of the script looks like a field. The
    name of the job stands before all that we need, and the other texts stand behind it.
    """
    words = _TEXTS_OF_USER.sub("", line).split()
    return dict(word.partition("=")[::2] for word in reversed(words))


def requeue(job: str, environ: Mapping[str, str], without: Sequence[str] = ()) -> bool:
    """Let Slurm stop this job and queue it again, for other hosts than those in `without`.

    Return False if the job has been cancelled, in which case it is left alone.

    Raises
    ------
    UsageError
        Slurm refuses, or does not answer.
    """
    with blocked(signal.SIGTERM):  # only a job that waits can be changed, and Slurm ends this script meanwhile
        # A plain requeue would undo a recent `scancel`. With "Incomplete", Slurm silently skips a job that is ending,
        # so we have to ask what has happened. It also skips one that is ending at its time limit.
        _ask(["scontrol", "requeue", "Incomplete", job], environ)
        fields = _fields({**environ, "SLURM_TIME_FORMAT": "%s"})
        found = shown_fate(fields, str(restarts(environ)))
        if found is BatchFate.CANCELLED:
            return False
        if found is BatchFate.TO_BE_QUEUED and fields["JobState"] not in _LIVES:
            requeue_ended(job, environ)
        exclude(job, environ, without)
    return True


def requeue_ended(job: str, environ: Mapping[str, str]) -> None:
    """Queue a job again whatever has ended it, even ``scancel``. Raises UsageError if Slurm refuses or is silent."""
    with blocked(signal.SIGTERM):
        _ask(["scontrol", "requeue", job], environ)


def exclude(job: str, environ: Mapping[str, str], hosts: Sequence[str]) -> None:
    """Keep a job that was requeued away from some hosts.

    Raises
    ------
    UsageError
        Slurm refuses, or does not answer.
    """
    if hosts:
        before = _fields(environ).get("ExcNodeList", "(null)")
        excluded = ",".join(hosts if before == "(null)" else [before, *hosts])
        _ask(["scontrol", "update", f"JobId={job}", f"ExcNodeList={excluded}"], environ)


def _ask(command: Sequence[str], environ: Mapping[str, str], limit_s: float = _ASK_S) -> str:
    try:
        answer = subprocess.run(command, capture_output=True, text=True, timeout=limit_s, env=dict(environ))
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UsageError(f"cannot run {' '.join(command)}: {error}") from error
    if answer.returncode != 0:
        raise UsageError(f"{' '.join(command)} failed: {answer.stderr.strip()}")
    return answer.stdout
