"""``taskgraph check``: find state that a checkpoint of a program misses, before any failure."""

from __future__ import annotations

import math
import os
import signal
import sys
from collections.abc import Sequence
from dataclasses import replace

import click

from taskgraph.cli.driver import DriverCommand
from taskgraph.cli.run import program
from taskgraph.cli.times import Seconds
from taskgraph.errors import TaskgraphError
from taskgraph.testing.check import NoState, NoSuchJob, OutOfTime
from taskgraph.testing.check_command import CommandCheck, remember
from taskgraph.testing.check_report import report

LOST, UNDECIDED = 1, 3
MOST_JOBS = 10
"""The check goes on to at most this many jobs, since each of its runs repeats the earlier ones."""


class _Check(DriverCommand):
    marks = ("--", "-m")


@click.command(cls=_Check, options_metavar="[OPTIONS] DRIVER.PY [ARGUMENTS]")
@click.option(
    "-n",
    "tasks",
    type=click.IntRange(1),
    help="Number of ranks for tg.steps. For other programs, the default number of tasks.",
)
@click.option("--torch", is_flag=True, help="Set the environment variables of torchrun, as taskgraph run --torch does.")
@click.option("--steps", default=10, show_default=True, type=click.IntRange(1), help="Steps before the checkpoint.")
@click.option(
    "--ignore", multiple=True, metavar="PATH", help="A value or a file that may differ, such as a measured time."
)
@click.option(
    "--job", type=click.IntRange(1), help="Which job to check. Default: the first, and the next while they end."
)
@click.option("--timeout", default="10m", show_default=True, type=Seconds(0), help="Time limit for each run.")
@click.option(
    "--budget", metavar="TIME", type=Seconds(), help="Use fewer steps if the check would take longer than this."
)
@click.option("--checkpoint", metavar="PLACE", help="Checkpoint location of the job, where the verdict is stored.")
@click.pass_context
def check(
    ctx: click.Context,
    tasks: int | None,
    torch: bool,
    steps: int,
    ignore: Sequence[str],
    job: int | None,
    timeout: float,
    budget: float | None,
    checkpoint: str | None,
) -> None:
    """Check whether a checkpoint contains all the state of a driver.

    The driver runs for twice the steps or epochs, with a checkpoint in the middle, in a temporary place. Then a fresh
    process resumes from there, and the values of both runs are compared in each step. With tg.steps, the steps'
    output and files are compared too. A graph also runs on two ranks, one of which is killed, and is compared with
    the single process. The driver runs several times. Its own checkpoints are not changed.
    With tg.steps the verdict is stored beside them, and a job that resumes from them reports it.

    The exit status is 0 if the runs agree, 1 if state is lost, the placement matters, or the driver is not protected
    or fails, and 3 if the driver is not deterministic or the budget is too short.
    """
    command = program(ctx.obj)
    if not command:
        raise click.UsageError("no driver: specify a Python file, or write the command after a double dash")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))  # leaves the `with` blocks: ends the run
    if checkpoint is not None:
        os.environ["TASKGRAPH_CHECKPOINT"] = checkpoint
    request = CommandCheck(
        program=command,
        ranks=tasks,
        options=["--torch"] if torch else [],
        steps=steps,
        ignore=ignore,
        job=job or 1,
        timeout_s=timeout,
        budget_s=budget or math.inf,
        compares_placements=True,
    )
    try:
        sys.exit(_check_jobs(request, goes_on=job is None))
    except OutOfTime as error:
        click.echo(f"UNDECIDED: {error} within --budget {budget:g}")
        sys.exit(UNDECIDED)
    except (TaskgraphError, OSError) as error:
        raise click.ClickException(str(error)) from error


def _check_jobs(request: CommandCheck, *, goes_on: bool) -> int:
    """Check a job, and with `goes_on` the next ones for as long as they end within the check. Return the status."""
    found = request.run()
    while True:
        click.echo("\n".join(report(found)))
        if found.first.uses_steps:
            remember(request.result_of(found), found.first.own_options)
        status = LOST if found.has_failed else UNDECIDED if found.unrepeatable else 0
        if status or found.first.uses_steps:
            return status
        request = replace(request, job=request.job + 1)
        next_job = f"If the script starts another job after this one, check it with --job {request.job}."
        if not (goes_on and found.job_ends and request.job <= MOST_JOBS):
            click.echo(next_job)
            return 0
        try:
            found = request.run()
        except NoSuchJob as end:
            if end.status:
                click.echo(f"The script ends with status {end.status} before it starts another job.")
            return 0
        except (OutOfTime, NoState) as error:
            click.echo(f"Not checked: job {request.job} (--job {request.job}), since {error}.")
            return 0
        click.echo(f"\nJob {request.job}:")
