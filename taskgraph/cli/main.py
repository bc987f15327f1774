"""The command ``taskgraph``."""

from __future__ import annotations

import click

from taskgraph.cli.batch import pbs, slurm
from taskgraph.cli.chaos import chaos
from taskgraph.cli.check import check
from taskgraph.cli.checkpoint import checkpoint
from taskgraph.cli.control import save, stacks, stop
from taskgraph.cli.doctor import doctor
from taskgraph.cli.kubernetes import kubernetes
from taskgraph.cli.report import report
from taskgraph.cli.run import run
from taskgraph.cli.watch import status, top
from taskgraph.console.log import name_warnings


@click.group()
@click.version_option(package_name="taskgraph-mpi", prog_name="taskgraph", message="%(prog)s %(version)s")
def main() -> None:
    """Run, test and inspect taskgraph jobs."""
    name_warnings()


main.add_command(chaos)
main.add_command(check)
main.add_command(run)
main.add_command(report)
main.add_command(status)
main.add_command(top)
main.add_command(save)
main.add_command(stop)
main.add_command(stacks)
main.add_command(doctor)
main.add_command(slurm)
main.add_command(pbs)
main.add_command(kubernetes)
main.add_command(checkpoint)
