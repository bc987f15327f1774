"""The text of batch scripts for Slurm and PBS."""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from taskgraph.core.protocol.ending import STOPPED_EARLY


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchRequest:
    """What the user asks for. The fields are the options of ``taskgraph slurm script``."""

    python: str
    driver: Sequence[str]
    name: str
    hosts: int
    spare_hosts: int
    ranks: int
    threads: int
    memory_mib: int | None
    gpus: str | None
    time_s: int
    warn_s: int
    partition: str | None
    account: str | None
    modules: Sequence[str]
    directives: Sequence[str]
    max_requeues: int
    checkpoint: str | None
    backups: int | None
    hang_timeout: float | None
    check_budget: float | None
    check_ignore: Sequence[str]
    torch: bool
    launcher: str | None

    @property
    def clock(self) -> str:
        """The time limit as hours, minutes and seconds."""
        minutes, seconds = divmod(self.time_s, 60)
        return f"{minutes // 60}:{minutes % 60:02}:{seconds:02}"

    def command(self, *options: str) -> str:
        """Return the line that runs the job."""
        spares = ["--spare-hosts", str(self.spare_hosts)] if self.spare_hosts else []
        hang = ["--hang-timeout", f"{self.hang_timeout:g}"] if self.hang_timeout else []
        how = (["--torch"] if self.torch else []) + (["--launcher", self.launcher] if self.launcher else [])
        check = ["--check", "--check-budget", f"{self.check_budget:g}"] if self.check_budget else []
        check += [f"--check-ignore={path}" for path in self.check_ignore]
        words = [*options, *how, *spares, *hang, *check, *self.driver]
        return shlex.join([self.python, "-m", "taskgraph", "run", *words])


def slurm_script(request: BatchRequest) -> str:
    """Return a script for ``sbatch``."""
    directives = [
        f"--job-name={request.name}",
        request.account and f"--account={request.account}",
        request.partition and f"--partition={request.partition}",
        f"--nodes={request.hosts + request.spare_hosts}",
        f"--ntasks-per-node={request.ranks}",
        f"--cpus-per-task={request.threads}",
        request.memory_mib is not None and f"--mem={request.memory_mib}M",
        request.gpus and f"--gpus-per-node={request.gpus}",
        f"--time={request.clock}",
        _explained("--no-kill", "the job continues on the other hosts when one is lost"),
        _explained("--requeue", "run the job again when its first host, or all of them, are lost"),
        _explained("--open-mode=append", "another run appends to the output"),
        _explained(f"--signal=B:USR1@{request.warn_s}", "seconds before the time limit, for writing a checkpoint"),
        *request.directives,
    ]
    return _script(
        _lines(directives, "#SBATCH "),
        "# The signal above is ignored until taskgraph run handles it.\ntrap '' USR1",
        _limit(request.max_requeues),
        _environment(request),
        "# taskgraph run chooses the flags of mpirun, and relaunches the job on the remaining hosts.\n"
        "# After the signal, the job writes a checkpoint, ends, and is queued again.\n"
        f"exec {request.command('--requeue')}",
    )


def pbs_script(request: BatchRequest) -> str:
    """Return a script for the ``qsub`` of PBS Professional and OpenPBS."""
    chunk = [
        f"select={request.hosts + request.spare_hosts}",
        f"ncpus={request.ranks * request.threads}:mpiprocs={request.ranks}:ompthreads={request.threads}",
        request.memory_mib is not None and f"mem={request.memory_mib}mb",
        request.gpus and f"ngpus={request.gpus}",
    ]
    directives = [
        f"-N {request.name}",
        request.account and f"-A {request.account}",
        request.partition and f"-q {request.partition}",
        f"-l {':'.join(one for one in chunk if isinstance(one, str))}",
        not any("place=" in one for one in request.directives) and "-l place=scatter",
        f"-l walltime={request.clock}",
        "-r y",
        "-j oe",
        *request.directives,
    ]
    stop = ("--stop-after", str(request.time_s - request.warn_s)) if request.time_s else ()
    return _script(
        _lines(directives, "#PBS "),
        'cd "$PBS_O_WORKDIR" || exit',
        _environment(request),
        "# PBS gives no warning of the time limit, so the job stops before it by itself, with a checkpoint.\n"
        f"{request.command(*stop)}\n"
        "status=$?\n"
        f'if [ "$status" = {STOPPED_EARLY} ] && [ "${{REQUEUES:-0}}" -lt {request.max_requeues} ]; then\n'
        '    exec qsub -v "REQUEUES=$((${REQUEUES:-0} + 1))" "$0"\n'
        "fi\n"
        'exit "$status"',
    )


def _script(directives: str, *paragraphs: str) -> str:
    return "\n\n".join([f"#!/bin/bash\n{directives}", *paragraphs]) + "\n"


def _lines(texts: Iterable[object], start: str = "") -> str:
    return "\n".join(f"{start}{text}" for text in texts if text)


def _explained(directive: str, why: str) -> str:
    return f"{directive:<27} # {why}"


def _limit(most: int) -> str:
    return (
        f'if [ "${{SLURM_RESTART_COUNT:-0}}" -gt {most} ]; then\n'
        f'    echo "the job has reached its limit of {most} requeues: submit it again to resume" >&2\n'
        "    exit 1\n"
        "fi"
    )


def _environment(request: BatchRequest) -> str:
    checkpoint = request.checkpoint
    options = {"CHECKPOINT": checkpoint, "NAME": checkpoint and request.name, "BACKUPS": request.backups}
    return _lines(
        [
            *(f"module load {shlex.join(modules.split())} || exit" for modules in request.modules),
            f"export OMP_NUM_THREADS={request.threads}",
            *(
                f"export TASKGRAPH_{option}={shlex.quote(str(value))}"
                for option, value in options.items()
                if value is not None
            ),
            "# A job that has finished does not run again, unless taskgraph sees a change in its code or files.",
            "# It cannot see databases, the network or subprocesses. To compute anyway, set TASKGRAPH_RESUME=auto.",
            'export TASKGRAPH_RESUME="${TASKGRAPH_RESUME:-idempotent}"',
            not checkpoint
            and "# That needs TASKGRAPH_CHECKPOINT, or checkpoint= in the driver: the default keeps no finished job.",
        ]
    )
