"""``taskgraph doctor``: say whether jobs can run here, and what to mend."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from dataclasses import asdict

import click

from taskgraph.cli.run import LAUNCHER, ULFM
from taskgraph.core.system import slurm
from taskgraph.errors import TaskgraphError
from taskgraph.launch.hosts import is_this_machine
from taskgraph.launch.mpirun import takes_srun
from taskgraph.launch.supervisor.launch import Launch


@click.command(
    context_settings={"ignore_unknown_options": True},
    options_metavar="[OPTIONS]",
    epilog="Example: salloc -N 3 taskgraph doctor --checkpoint /scratch/me",
)
@click.option("--checkpoint", envvar="TASKGRAPH_CHECKPOINT", help="Where your jobs will write checkpoints.")
@ULFM
@LAUNCHER
@click.option("--json", "as_json", is_flag=True, help="Print the findings and the facts as JSON.")
@click.argument("options", nargs=-1, type=click.UNPROCESSED, metavar="[MPIRUN OPTIONS]")
def doctor(
    checkpoint: str | None, ulfm: bool | None, launcher: str | None, as_json: bool, options: Sequence[str]
) -> None:
    """Test MPI, the hosts, the network, shared memory, etcd and the checkpoint location.

    Small jobs run on the hosts that 'taskgraph run' would use, and a rank is killed. On InfiniBand and RoCE they also
    test TASKGRAPH_UCX_RECOVERY=1, which takes about two minutes. The exit status is 1 if there is an error, and 0 if
    there are only warnings.
    """
    from taskgraph.cli.doctor.examination import examine
    from taskgraph.cli.doctor.findings import judge

    os.environ.setdefault("HOME", os.path.expanduser("~"))
    flags = {True: ["--ulfm"], False: ["--no-ulfm"], None: []}[ulfm]
    try:
        _move_into_allocation()
        uses_srun = takes_srun(launcher, os.environ)
        flags += ["--launcher", "srun" if uses_srun else "mpirun"]
        launch = Launch(program=(), environ=os.environ, options=options, ulfm=ulfm, uses_srun=uses_srun)
        facts = examine(launch, flags, checkpoint)
    except TaskgraphError as error:
        raise click.ClickException(str(error)) from error
    findings = judge(facts)
    has_errors = any(problem.level == "error" for finding in findings for problem in finding.problems)
    if as_json:
        listed = {
            one.subject: {"summary": one.summary, "problems": [problem._asdict() for problem in one.problems]}
            for one in findings
        }
        click.echo(json.dumps({"ok": not has_errors, "findings": listed, "facts": asdict(facts)}, indent=2))
    for finding in () if as_json else findings:
        click.echo(f"{finding.subject:<13}{finding.summary}")
        for level, what, remedy in finding.problems:
            colored = click.style(f"{level:<9}", fg="red" if level == "error" else "yellow")
            click.echo(f"    {colored}{what}\n    {'remedy':<9}{remedy}")
    sys.exit(int(has_errors))


def _move_into_allocation() -> None:
    """Run this command again on the first host of a Slurm job, if salloc has started it on a login node."""
    is_started_by_slurmd = "SLURMD_NODENAME" in os.environ
    allocation = None if is_started_by_slurmd else slurm.allocation(os.environ)
    if allocation is not None and not any(map(is_this_machine, allocation.slots)):
        # Like a batch script, an interactive step takes no resources, and keeps the variables of the whole job.
        srun = [slurm.find_srun(os.environ), "--interactive", "--preserve-env"]
        os.execv(srun[0], [*srun, sys.executable, "-P", "-m", "taskgraph", *sys.argv[1:]])
