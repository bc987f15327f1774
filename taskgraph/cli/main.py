"""The command ``taskgraph``."""

from __future__ import annotations

from collections import UserDict
from importlib import import_module
from typing import Any

import click

from taskgraph.core.system.warning_handler import name_warnings
from taskgraph.garbage import while_importing

_MODULES = {
    "chaos": "taskgraph.cli.chaos",
    "check": "taskgraph.cli.check",
    "checkpoint": "taskgraph.cli.checkpoint",
    "doctor": "taskgraph.cli.doctor.command",
    "get-etcd": "taskgraph.cli.etcd",
    "kubernetes": "taskgraph.cli.kubernetes",
    "log": "taskgraph.cli.log",
    "pbs": "taskgraph.cli.batch",
    "replay": "taskgraph.cli.replay",
    "report": "taskgraph.cli.report.command",
    "run": "taskgraph.cli.run",
    "save": "taskgraph.cli.control",
    "slurm": "taskgraph.cli.batch",
    "stacks": "taskgraph.cli.control",
    "status": "taskgraph.cli.watch",
    "stop": "taskgraph.cli.control",
    "top": "taskgraph.cli.watch",
}
"""The module that defines each command, under the name of the command."""


class _Commands(UserDict[str, Any]):
    """Imports a command when it is looked up, so that ``taskgraph run`` does not wait for all others."""

    def __getitem__(self, name: str) -> Any:
        found = self.data[name]
        if not isinstance(found, str):
            return found
        with while_importing():
            return getattr(import_module(found), name.replace("-", "_"))


@click.group(commands=_Commands(_MODULES))
@click.version_option(package_name="taskgraph-mpi", prog_name="taskgraph", message="%(prog)s %(version)s")
def main() -> None:
    """Run, test and inspect taskgraph jobs."""
    name_warnings()
