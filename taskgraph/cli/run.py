"""``taskgraph run``: start a job under MPI, and relaunch it if the launcher ends before the job."""

from __future__ import annotations

import math
import os
import shlex
import signal
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click

from taskgraph.cli.driver import DriverCommand
from taskgraph.cli.times import Seconds
from taskgraph.config import Config, refuse_unknown
from taskgraph.core.checkpoints.default_folder import entries
from taskgraph.core.checkpoints.place import locate
from taskgraph.core.checkpoints.series import note_requeue
from taskgraph.core.protocol.ending import STOPPED_EARLY
from taskgraph.core.system import slurm
from taskgraph.core.system.driver_source import shown_config
from taskgraph.errors import TaskgraphError, UsageError
from taskgraph.launch.containers import hides_launcher
from taskgraph.launch.hosts import is_this_machine
from taskgraph.launch.mpirun import takes_srun
from taskgraph.launch.supervisor.launch import Launch
from taskgraph.launch.supervisor.standard_output import relayed_output
from taskgraph.launch.supervisor.supervisor import Supervisor
from taskgraph.notices import say
from taskgraph.state.outputs.scope import HOME

if TYPE_CHECKING:
    from taskgraph.core.stored.idempotent import IdempotentCommand


class _Launch(DriverCommand):
    """Options of taskgraph and of the launcher come before the driver. It may be a module or any program."""

    marks = ("--", "-m")


def program(words: Sequence[str]) -> list[str]:
    """Return the program and its arguments. This Python runs a driver; a command after ``--`` is used unchanged."""
    if not words or words[0] == "--":
        return list(words[1:])
    return [sys.executable, *words]


def _read_spares(ctx: click.Context, param: click.Parameter, value: str) -> int | list[str]:
    return int(value) if value.strip().isdecimal() else value.replace(",", " ").split()


ULFM = click.option(
    "--ulfm/--no-ulfm",
    default=None,
    help="When a rank dies, continue with the others (ULFM), or relaunch all. Default: ULFM, unless it would disable "
    "a fast network.",
)
TORCH = click.option(
    "--torch", is_flag=True, help="Set the environment variables of torchrun, and do not bind ranks to cores."
)
LAUNCHER = click.option(
    "--launcher",
    type=click.Choice(["mpirun", "srun"]),
    help="The program that starts the ranks. With srun, the job is relaunched whenever a rank dies. Default: mpirun, "
    "or srun in a Slurm job if the MPI has no mpirun.",
)
CHECK = click.option(
    "--check", is_flag=True, help="Verify before the start that the job can be resumed, and remember the verdict."
)
CHECK_BUDGET = click.option(
    "--check-budget",
    metavar="TIME",
    type=Seconds(),
    help="Time limit for --check. Default: 10m, or a quarter of a shorter time limit. Implies --check.",
)
CHECK_IGNORE = click.option(
    "--check-ignore",
    multiple=True,
    metavar="PATH",
    help="A value or file that may differ in the check, such as a measured time. Implies --check.",
)


def default_budget(limit_s: float | None) -> float:
    """Return the seconds for ``--check``, given the time limit of the job. Most of that is left for its steps."""
    return min(600.0, max(limit_s / 4, 1.0)) if limit_s else 600.0


@click.command(
    cls=_Launch,
    context_settings={"ignore_unknown_options": True},
    options_metavar="[OPTIONS] [MPIRUN OPTIONS]",
    epilog="Example: taskgraph run -n 8 driver.py --size 1000. Put a program that is not a Python file after --.",
)
@click.option("-n", "-np", "--np", "ranks", type=click.IntRange(1), help="Number of ranks. Default: one per slot.")
@click.option(
    "--relaunches", default=100, show_default=True, type=click.IntRange(0), help="Maximum number of relaunches."
)
@click.option(
    "--spare-hosts",
    default="0",
    metavar="K|NAMES",
    callback=_read_spares,
    help="Reserve the last K hosts, or the named ones, to replace hosts that fail.",
)
@click.option(
    "--min-ranks",
    type=click.IntRange(1),
    help="Minimum number of ranks with which tg.steps continues when hosts with GPUs are lost. Sets "
    "TASKGRAPH_OTHER_RANKS.",
)
@click.option(
    "--no-replace", is_flag=True, help="Do not relaunch a running job to replace lost ranks or to use new hosts."
)
@click.option(
    "--hang-timeout",
    metavar="TIME",
    type=Seconds(),
    help="If no step ends within this time, print the stacks and relaunch. Seconds, or a time such as 10m.",
)
@click.option("--checkpoint", metavar="PLACE", help="Path or URL of the checkpoints. Sets TASKGRAPH_CHECKPOINT.")
@click.option(
    "--record",
    metavar="FILE.json|DIR",
    help="File or directory for the record that 'taskgraph report' reads. Sets TASKGRAPH_RECORD.",
)
@click.option("--requeue", is_flag=True, help="Requeue the job in Slurm after a stop, but not after scancel.")
@TORCH
@click.option(
    "--stop-after",
    metavar="TIME",
    type=Seconds(),
    help="Write a checkpoint and stop after this time, such as 90s or 2h.",
)
@CHECK
@CHECK_BUDGET
@CHECK_IGNORE
@ULFM
@LAUNCHER
@click.option("--dry-run", is_flag=True, help="Print the hosts and the launch line, and do nothing.")
@click.option("--launcher-word", "launcher_words", multiple=True, hidden=True)  # for `taskgraph.cli.prterun`
@click.argument("options", nargs=-1, type=click.UNPROCESSED, metavar="DRIVER.PY [ARGUMENTS]")
@click.pass_context
def run(
    ctx: click.Context,
    ranks: int | None,
    relaunches: int,
    spare_hosts: int | list[str],
    min_ranks: int | None,
    no_replace: bool,
    hang_timeout: float | None,
    checkpoint: str | None,
    record: str | None,
    requeue: bool,
    torch: bool,
    stop_after: float | None,
    check: bool,
    check_budget: float | None,
    check_ignore: Sequence[str],
    ulfm: bool | None,
    launcher: str | None,
    dry_run: bool,
    launcher_words: Sequence[str],
    options: Sequence[str],
) -> None:
    """Run a driver under the launcher of the MPI that taskgraph uses.

    If the launcher ends before the job does, it is started again, and the job resumes from the snapshots in shared
    memory. This happens when the launcher is killed, or cannot survive the death of a rank. If the job has survived on
    fewer processes, or hosts are added to its hostfile, it is launched again when that saves time. The exit status is
    that of the job.

    SIGUSR1 makes the job write a checkpoint and exit with status 75. Another run can resume from there. SIGTERM and
    Ctrl-C do the same; a job without checkpoints simply ends.

    With --check, the job does not start if a resume would lose state. The check is made once for each version of the
    program and its inputs, and is skipped if it would overwrite the files of an unfinished run.
    """
    words, began = program(ctx.obj), time.monotonic()
    os.environ.setdefault("PYTHONHASHSEED", "0")  # else text has another hash, and a set another order, in each process
    os.environ.setdefault("HOME", os.path.expanduser("~"))  # Open MPI needs it, and cron or systemd may not set it
    os.environ["TASKGRAPH_COMMAND_DIRECTORY"] = os.getcwd()
    if checkpoint is not None:
        os.environ["TASKGRAPH_CHECKPOINT"] = checkpoint
    if record is not None:
        os.environ["TASKGRAPH_RECORD"] = record
    if min_ranks is not None:
        os.environ["TASKGRAPH_OTHER_RANKS"] = "1"
    try:
        if not words:
            raise UsageError("no driver: specify a Python file, or write the command after a double dash")
        refuse_unknown(os.environ)  # once, and not in a traceback of each rank
        if (option := hides_launcher(words)) is not None:
            say(
                f"NOT PROTECTED: with {option}, the container lacks the variables of MPI and of 'taskgraph run', "
                "so each rank is a job of its own, and loses its work if it dies: remove that option"
            )
        launch = Launch(
            program=words,
            environ=os.environ,
            options=(*launcher_words, *options),
            ranks=ranks,
            spares=spare_hosts,
            torch=torch,
            ulfm=ulfm,
            uses_srun=takes_srun(launcher, os.environ),
            relaunches=relaunches,
            min_ranks=min_ranks,
        )
        if min_ranks is not None and min_ranks > launch.first.ranks:
            raise UsageError(f"--min-ranks {min_ranks} is more than the job's {launch.first.ranks} ranks: lower it")
        if dry_run:
            line = launch.command(launch.first).line
            for text in _described(launch):
                say(text)
            click.echo(shlex.join(line))
            return
        config = shown_config(words, os.environ)
        if config is not None and _has_heartbeat(config):
            from taskgraph.core.checkpoints.claims import refuse_same_command  # imports NumPy, as below

            refuse_same_command(config, words)
        idempotent = _idempotent(words, config)
        if idempotent is not None and (finished := idempotent.finished_run()) is not None:
            say(finished.describe())
            return
        verdict = ""
        if check or check_budget or check_ignore:
            budget_s = min(check_budget or default_budget(stop_after), stop_after or math.inf)
            verdict = _check_first(launch, config, budget_s, check_ignore, requeue=requeue)
        for _ in range(2):
            supervisor = Supervisor(launch, relaunches, say, replaces=not no_replace, hang_timeout_s=hang_timeout)
            if stop_after is not None:
                timer = threading.Timer(began + stop_after - time.monotonic(), supervisor.receive, [signal.SIGUSR1])
                timer.daemon = True
                timer.start()
            with relayed_output():
                status = supervisor.run(check_result=verdict)
            if not supervisor.needs_fresh_start:
                break
        if status and supervisor.running is not None and supervisor.running.attempt.number:
            from taskgraph.loops.outputs.given_up import undo_setup_code  # few supervisors need these modules

            undo_setup_code(supervisor.running.attempt.supervisor_id)
        if supervisor.running is not None and os.path.isdir(HOME):
            from taskgraph.state.outputs.ledger import remove_abandoned

            remove_abandoned(os.getcwd(), supervisor.running.attempt.supervisor_id)
        if status == 0 and idempotent is not None:
            idempotent.note_success()
        is_unfinished = status == STOPPED_EARLY and not supervisor.was_stopped_by_user
        if requeue and is_unfinished and (allocation := launch.allocation) is not None:
            if place := (config and config.checkpoint) or _default_entry(supervisor):
                note_requeue(place, "it had stopped unfinished")
            _requeue(allocation.job, supervisor.broken_hosts)
    except TaskgraphError as error:
        raise click.ClickException(str(error)) from error
    sys.exit(status)


def _check_first(
    launch: Launch, config: Config | None, budget_s: float, ignore: Sequence[str], *, requeue: bool
) -> str:
    """Check the program of a launch, and return the encoded result for its ranks. Exit if a signal interrupts this."""
    from taskgraph.cli.precheck import (  # these import NumPy, which other supervisors do without
        CheckInterrupted,
        precheck,
    )
    from taskgraph.testing.check_command import CommandCheck

    options = ["--launcher", "srun" if launch.uses_srun else "mpirun", *launch.options]
    options += ["--torch"] if launch.torch else []
    options += ["--spare-hosts", ",".join(launch.spare_hosts)] if launch.spare_hosts else []
    request = CommandCheck(
        program=launch.program,
        ranks=launch.first.ranks,
        options=options,
        has_hosts=not launch.is_on_this_machine and not all(map(is_this_machine, launch.first.ranks_of)),
        ignore=ignore,
        budget_s=budget_s,
    )
    try:
        result = precheck(request, config)
    except CheckInterrupted as interrupted:
        say("the check was interrupted, so the job was not started")
        if requeue and interrupted.status == STOPPED_EARLY and launch.allocation is not None:
            _requeue(launch.allocation.job, ())
        sys.exit(interrupted.status)
    return "" if result is None else result.encode()


def _default_entry(supervisor: Supervisor) -> str:
    """Return the entry of the default folder in which a run has saved its jobs, or an empty string."""
    from taskgraph.core.stored.default_entry import owned_by  # imports NumPy, which other supervisors do without

    running = supervisor.running
    return str((running and owned_by(running.attempt.supervisor_id, entries("*"))) or "")


def _has_heartbeat(config: Config) -> bool:
    """Return whether a run of a job has left a heartbeat in a directory. Only the ranks may reach another store."""
    with suppress(TaskgraphError, OSError):
        if config.checkpoint is not None and (place := locate(config.checkpoint, os.environ)).is_local:
            return any(Path(place.path, config.name).glob("live.*"))
    return False


def _idempotent(words: Sequence[str], config: Config | None) -> IdempotentCommand | None:
    if config is None or config.checkpoint is None or config.resume != "idempotent":
        return None
    from taskgraph.core.stored.idempotent import IdempotentCommand  # imports NumPy, which other supervisors do without

    return IdempotentCommand.of(words, os.environ, config)


def _requeue(job: str, broken_hosts: Sequence[str]) -> None:
    # Slurm is asked only now: the job may have been cancelled while it wrote its checkpoint.
    cancelled = f"job {job} was cancelled, so it was not requeued: submit it again to resume"
    match slurm.fate(os.environ):
        case slurm.BatchFate.CANCELLED:
            say(cancelled)
        case slurm.BatchFate.QUEUED:
            say(f"Slurm has already requeued job {job}: it will resume unless it is cancelled")
            slurm.exclude(job, os.environ, broken_hosts)
        case slurm.BatchFate.TO_BE_QUEUED:
            say(f"requeuing Slurm job {job} to run the same command again")
            if not slurm.requeue(job, os.environ, broken_hosts):
                say(cancelled)


def _described(launch: Launch) -> Iterator[str]:
    """Yield a line for each host, and one on how the job survives."""
    for host, slots in launch.first.slots.items():
        ranks = "a spare" if host in launch.spare_hosts else _counted(launch.first.ranks_of.get(host, 0), "rank")
        yield f"{host}: {ranks} on {_counted(slots, 'slot')}, from {launch.origin}"
    if launch.why_relaunched:
        yield f"if a rank dies, the job is relaunched: {launch.why_relaunched}"


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'s' if count != 1 else ''}"
