"""``taskgraph doctor``: say whether jobs can run here, and what to mend."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Sequence
from dataclasses import asdict

import click

from taskgraph.cli.run import LAUNCHER, ULFM
from taskgraph.errors import TaskgraphError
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
def doctor(checkpoint: str | None, ulfm: bool | None, launcher: str, as_json: bool, options: Sequence[str]) -> None:
    """Test MPI, the hosts, the network, shared memory, etcd and the checkpoint location.

    Small jobs run on the hosts that 'taskgraph run' would use, and a rank is killed. On InfiniBand and RoCE they also
    test TASKGRAPH_UCX_RECOVERY=1, which takes about two minutes. The exit status is 1 if there is an error, and 0 if
    there are only warnings.
    """
    from taskgraph.cli.doctor.examination import examine
    from taskgraph.cli.doctor.findings import judge

    os.environ.setdefault("HOME", os.path.expanduser("~"))
    flags = ["--launcher", launcher, *{True: ["--ulfm"], False: ["--no-ulfm"], None: []}[ulfm]]
    try:
        launch = Launch(program=(), environ=os.environ, options=options, ulfm=ulfm, uses_srun=launcher == "srun")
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
