"""``taskgraph run``: start a job under MPI, and relaunch it if the launcher ends before the job."""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Sequence
from functools import cache

import click

from taskgraph.backends import slurm
from taskgraph.backends.cores import count_cores
from taskgraph.backends.mpi_version import built_with
from taskgraph.backends.mpirun import Where, find_launcher, keeps_children, launch_line
from taskgraph.backends.torchrun import as_under_torchrun
from taskgraph.cli.driver import DriverCommand
from taskgraph.errors import TaskgraphError, UsageError
from taskgraph.protocol.ending import STOPPED_EARLY
from taskgraph.runtime.host.supervised import SupervisedAttempt
from taskgraph.runtime.supervisor import Command, Supervisor


class _Launch(DriverCommand):
    """Options of taskgraph and of the launcher come before the driver. It may be a module or any program."""

    marks = ("--", "-m")


def program(words: Sequence[str]) -> list[str]:
    """Return the program and its arguments. This Python runs a driver; a command after ``--`` is used unchanged."""
    if not words or words[0] == "--":
        return list(words[1:])
    return [sys.executable, *words]


@click.command(
    cls=_Launch,
    context_settings={"ignore_unknown_options": True},
    options_metavar="[-n N] [--relaunches K] [MPIRUN OPTIONS]",
    epilog="Example: taskgraph run -n 8 driver.py --size 1000. Put a program that is not a Python file after --.",
)
@click.option("-n", "-np", "--np", "ranks", type=click.IntRange(1), help="Number of ranks. Default: one per core.")
@click.option(
    "--relaunches", default=100, show_default=True, type=click.IntRange(0), help="Maximum number of relaunches."
)
@click.option("--requeue", is_flag=True, help="Let Slurm queue the job again if it stopped early, with a checkpoint.")
@click.option("--torch", is_flag=True, help="Set RANK, WORLD_SIZE, LOCAL_RANK, MASTER_ADDR and MASTER_PORT.")
@click.option("--no-ulfm", is_flag=True, help="Start Open MPI without its fault tolerance: relaunch after each death.")
@click.option("--dry-run", is_flag=True, help="Print the launch line and do nothing.")
@click.argument("options", nargs=-1, type=click.UNPROCESSED, metavar="DRIVER.PY [ARGUMENTS]")
@click.pass_context
def run(
    ctx: click.Context,
    ranks: int | None,
    relaunches: int,
    requeue: bool,
    torch: bool,
    no_ulfm: bool,
    dry_run: bool,
    options: Sequence[str],
) -> None:
    """Run a driver under the MPI that taskgraph was compiled for.

    If the launcher ends before the job does, it is started again, and the job resumes from the snapshots in shared
    memory. This happens when the launcher is killed, or cannot survive the death of a rank. The exit status is that of
    the job.

    SIGUSR1 makes the job write a checkpoint and exit with status 75. Another run can resume from there. SIGTERM and
    Ctrl-C do the same; a job without checkpoints simply ends.
    """
    words = program(ctx.obj)
    os.environ.setdefault("PYTHONHASHSEED", "0")  # else text has another hash, and a set another order, in each process
    os.environ.setdefault("HOME", os.path.expanduser("~"))  # Open MPI needs it, and cron or systemd may not set it
    try:
        if not words:
            raise UsageError("no driver: name a Python file, or write the command after a double dash")
        given = cache(lambda: slurm.allocation(os.environ))
        launcher = cache(lambda: find_launcher(built_with(), os.environ))

        def command(attempt: SupervisedAttempt | None) -> Command:  # it runs other programs: handle signals first
            environ = {**os.environ, "TASKGRAPH_SUPERVISED": ""}
            number, needs_all = (0, False) if attempt is None else (attempt.number, attempt.has_state)
            place = where(given(), ranks, number, needs_all=needs_all)
            start = as_under_torchrun(words, place, os.environ) if torch else words
            # With tg.steps ULFM saves nothing, and ranks would wait for one that dies before it reaches the loop.
            line = launch_line(launcher(), place, options, start, environ, ulfm=not (no_ulfm or needs_all))
            return Command(line, keeps_children=keeps_children(place, options, environ), ranks=place.ranks)

        if dry_run:
            click.echo(shlex.join(command(None).line))
            return
        status = Supervisor(command, os.environ, relaunches, _say).run()
        if requeue and status == STOPPED_EARLY and (allocation := given()) is not None:
            _say(f"Slurm queues job {allocation.job} again")
            slurm.requeue(allocation.job, os.environ)
    except TaskgraphError as error:
        raise click.ClickException(str(error)) from error
    sys.exit(status)


def where(given: slurm.Allocation | None, ranks: int | None, attempt: int, *, needs_all: bool = False) -> Where:
    """Choose the hosts of an attempt: all hosts for the first one, later only those that answer.

    With `needs_all` the number of ranks stays, even if they have to share cores then.
    """
    cpus = os.cpu_count() or 1
    if given is None:
        allowed = os.sched_getaffinity(0)
        cores = count_cores(allowed)
        return Where(ranks=ranks or cores, cores=cores, is_confined=len(allowed) < cpus)
    cores = count_cores(range(cpus))
    oversubscribed = given.cores > cpus  # Slurm is configured with more CPUs than exist
    wanted = ranks or given.ranks
    live = slurm.live_hosts(tuple(given.slots), os.environ) if attempt else tuple(given.slots)
    if len(live) == len(given.slots):
        slots = dict(given.slots)
        return Where(
            ranks=wanted,
            cores=cores,
            oversubscribed=oversubscribed,
            hosts=len(slots),
            in_slurm=True,
            again=attempt > 0,
        )
    slots = {host: given.slots[host] for host in live}
    _say(f"{len(live)} of {len(given.slots)} hosts answer: {', '.join(live) or 'none'}")
    exceeds_slots = needs_all and 0 < sum(slots.values()) < wanted
    if exceeds_slots:
        _say(f"the program needs all its {wanted} ranks, so they share {sum(slots.values())} CPUs, and are slower")
        slots, oversubscribed = dict.fromkeys(live, -(-wanted // len(live))), True
    return Where(
        ranks=min(wanted, max(sum(slots.values()), 1)),
        cores=cores,
        oversubscribed=oversubscribed,
        slots=slots,
        exceeds_slots=exceeds_slots,
        hosts=max(len(slots), 1),
        in_slurm=True,
        again=True,
    )


def _say(text: str) -> None:
    click.echo(f"taskgraph: {text}", err=True)
