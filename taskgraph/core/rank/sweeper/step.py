"""Start the Slurm step of the sweepers, for a supervisor or for the ranks of any other launcher."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from taskgraph.core.checkpoints.series import StoreMark
from taskgraph.core.protocol import typed_json
from taskgraph.core.system import slurm
from taskgraph.core.system.child_usage import CHILD_USAGE
from taskgraph.core.system.launcher import LAUNCHERS_OWN
from taskgraph.core.system.processes import Process, children, kill, print_for, unbound
from taskgraph.notices import notice

READY = "taskgraph's sweeper runs"
"""What each sweeper prints when it has started."""
_PROGRAM = str(Path(__file__).resolve().with_name("__main__.py"))
_END_S = 5.0
_WORD = 100_000
"""Linux refuses an argument of more than 128 KiB, which the launchers of 1,500 hosts would fill."""
_NOT_FOR_SWEEPERS = re.compile(
    r"(SLURM|SRUN)_(?!JOB_ID$|CONF|ARRAY_|RESTART_COUNT$|CLUSTER_NAME$|JWT$)\w+|LD_PRELOAD|TASKGRAPH_SUPERVISED"
)
"""srun would take most of Slurm's variables for options, and they describe the step of the ranks."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SweeperSpec:
    """The configuration of the sweepers of one launch, or of all attempts of a supervisor.

    Attributes
    ----------
    launch_id
        The `KeeperSpec.launch_id` of the directories that they look after.
    hosts
        Where they run, by the names that Slurm has for them.
    starter
        The process that has asked for them.
    launchers
        The launcher's process on each machine. Empty: the starter is a supervisor, whose end closes standard input.
    launcher_output, script_output
        The files to which the launcher and the batch script write their errors, if they are known.
    series
        The file that exists until the program has ended in order, if it has one.
    kill_wait_s
        The time between SIGTERM and SIGKILL when Slurm ends the batch job.
    """

    launch_id: str
    hosts: tuple[str, ...]
    starter: Process
    launchers: Mapping[str, Process] = field(default_factory=dict)
    launcher_output: str = ""
    script_output: str = ""
    series: StoreMark | None = None
    kill_wait_s: float = 30.0

    def encode(self) -> str:
        """Return the configuration as JSON."""
        return typed_json.dumps(self).decode()

    @classmethod
    def decode(cls, text: str) -> SweeperSpec:
        """Decode the result of `encode`."""
        return typed_json.loads(cls, text)


def start_sweepers(spec: SweeperSpec, environ: Mapping[str, str]) -> None:
    """Start the sweepers of a launch in the background. They end by themselves."""
    command = ["/bin/sh", "-c", '"$@" &', "sh", *_command("start", spec)]  # so that no child is left to a rank
    with CHILD_USAGE.own_child(), suppress(subprocess.TimeoutExpired):
        _spawn(command, environ, subprocess.DEVNULL).wait(_END_S)


@contextmanager
def sweeping(spec: SweeperSpec, environ: Mapping[str, str]) -> Iterator[None]:
    """Run the sweepers of a supervisor, and tell them at the end of the context that no attempt follows."""
    step = _spawn(_command("start", spec), environ, subprocess.PIPE)
    try:
        yield
    finally:
        # srun waits for a lost host, and a rescue may take long. The sweepers go on without it.
        with suppress(subprocess.TimeoutExpired):
            step.communicate(b"over\n", _END_S)
        for srun in children(step.pid):
            _detach(srun)
        step.kill()
        step.wait()


def _spawn(command: list[str], environ: Mapping[str, str], stdin: int) -> subprocess.Popen[bytes]:
    kept = {
        name: value
        for name, value in environ.items()
        if not name.startswith(LAUNCHERS_OWN) and not _NOT_FOR_SWEEPERS.fullmatch(name)
    }
    quiet = subprocess.DEVNULL
    with unbound():
        return subprocess.Popen(command, stdin=stdin, stdout=quiet, stderr=quiet, env=kept, start_new_session=True)


def _command(role: str, spec: SweeperSpec) -> list[str]:
    text = spec.encode()
    return [sys.executable, "-P", _PROGRAM, role, *(text[at : at + _WORD] for at in range(0, len(text), _WORD))]


def error_file_of(processes: Sequence[Process]) -> str:
    """Return the standard error of the last of some processes that lets us see it, or an empty text."""
    for process in reversed(processes):
        with suppress(OSError):
            return os.readlink(f"/proc/{process.pid}/fd/2")
    return ""


def run_step(spec: SweeperSpec) -> None:
    """Run the step until it ends. Tell the user if it cannot start."""
    hosts = len(spec.hosts)
    options = [f"--nodelist={','.join(spec.hosts)}", f"--nodes={hosts}", f"--ntasks={hosts}", "--ntasks-per-node=1"]
    options += ["--overlap", "--mem=0", "--gres=none", "--cpu-bind=none"]  # it takes nothing from the user's steps
    options += ["--no-kill", "--kill-on-bad-exit=0", "--wait=0", "--mpi=none", "--export=ALL", "--chdir=/"]
    if "SLINGSHOT_VNIS" in os.environ or "hpe_slingshot" in slurm.configuration(os.environ):
        options.append("--network=no_vni")  # a node has network slots for only three steps
    output = error_file_of([shell] if (shell := slurm.batch_shell(os.environ)) else [])
    sweeper = _command("sweep", replace(spec, script_output=output, kill_wait_s=slurm.kill_wait_s(os.environ)))
    command = ["srun", "--quiet", "--unbuffered", "--job-name=taskgraph-sweeper", *options, *sweeper]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as srun:
        assert srun.stdout is not None
        said = []
        for line in srun.stdout:
            if READY in line:
                break
            said.append(line.strip())
        else:
            print_for(spec.starter, notice(without_sweepers(next(filter(None, said), "srun has failed"))))
        srun.communicate()


def _detach(srun: Process) -> None:
    """Kill an srun without ending its step. It has forked a child whose only purpose is to end the step then."""
    for shepherd in children(srun.pid):
        kill(shepherd)
    kill(srun, signal.SIGKILL)


def without_sweepers(why: str) -> str:
    """Return the warning of a job in which the step cannot start."""
    return (
        f"taskgraph cannot start its own Slurm step ({why}). If Slurm ends this job, it resumes from its last "
        "checkpoint and may leave snapshots in shared memory, and taskgraph does not requeue it after a lost host"
    )
