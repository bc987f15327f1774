"""Start the Slurm step that runs one sweeper on each host.

The sweepers have to outlive the launcher, so they run in a separate Slurm step, which a detached helper process starts
with ``srun``. A supervisor starts one such step for all of its attempts (`sweeping`). Without a supervisor, a rank
starts it (`start_sweepers`).
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import field, replace
from pathlib import Path

from taskgraph.core.checkpoints.series import StoreMark
from taskgraph.core.protocol import typed_json
from taskgraph.core.system import slurm
from taskgraph.core.system.child_usage import CHILD_USAGE
from taskgraph.core.system.launcher import LAUNCHERS_OWN
from taskgraph.core.system.processes import Process, children, kill, print_for, unbound
from taskgraph.data_classes import dataclass
from taskgraph.notices import notice

READY = "taskgraph's sweeper runs"
"""What each sweeper prints when it has started."""
_PROGRAM = str(Path(__file__).resolve().with_name("__main__.py"))
_END_S = 5.0
"""How long to wait for the helper process to exit, in seconds."""
_CHUNK = 100_000
"""The most characters per command-line argument.

Linux refuses an argument of more than 128 KiB. The encoded `SweeperSpec` reaches that size at about 1,500 hosts, so it
is split into several arguments.
"""
_NOT_FOR_SWEEPERS = re.compile(
    r"(SLURM|SRUN)_(?!JOB_ID$|CONF|ARRAY_|RESTART_COUNT$|CLUSTER_NAME$|JWT$)\w+|LD_PRELOAD|TASKGRAPH_SUPERVISED"
)
"""Environment variables that are not passed to the sweepers.

Most of Slurm's variables describe the step of the ranks, and srun would read them as options for the new step.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class SweeperSpec:
    """The configuration of the sweepers of one launch, or of all attempts of a supervisor.

    Attributes
    ----------
    launch_id
        The `KeeperSpec.launch_id` of the host directories that the sweepers are responsible for.
    hosts
        The hosts on which the sweepers run, by their Slurm node names.
    starter
        The rank or supervisor that has started the sweepers.
    launchers
        The launcher's process on each machine. Empty if `starter` is a supervisor, in which case the sweepers detect
        its exit when their standard input closes.
    launcher_output, script_output
        The files to which the launcher and the batch script write their errors, if they are known.
    series
        The marker file that exists until the program has ended normally, or None if the program has no such file.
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
    """Start the sweepers of a launch in the background. They exit on their own."""
    # The shell starts the helper in the background and exits, so that the rank is not left with a child process.
    command = ["/bin/sh", "-c", '"$@" &', "sh", *_command("start", spec)]
    with CHILD_USAGE.own_child(), suppress(subprocess.TimeoutExpired):
        _spawn(command, environ, subprocess.DEVNULL).wait(_END_S)


@contextmanager
def sweeping(spec: SweeperSpec, environ: Mapping[str, str]) -> Iterator[None]:
    """Run the sweepers of a supervisor, and tell them at the end of the context that no attempt follows."""
    step = _spawn(_command("start", spec), environ, subprocess.PIPE)
    try:
        yield
    finally:
        # Do not wait long: srun would wait for a lost host, and a rescue may be slow. The sweepers continue without
        # srun.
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
    return [sys.executable, "-P", _PROGRAM, role, *(text[at : at + _CHUNK] for at in range(0, len(text), _CHUNK))]


def error_file_of(processes: Sequence[Process]) -> str:
    """Return the path of the standard error of the last of `processes` for which it can be read, or "" if none."""
    for process in reversed(processes):
        with suppress(OSError):
            return os.readlink(f"/proc/{process.pid}/fd/2")
    return ""


def run_step(spec: SweeperSpec) -> None:
    """Run the sweepers' Slurm step until it ends. Tell the user if it cannot start."""
    hosts = len(spec.hosts)
    options = [f"--nodelist={','.join(spec.hosts)}", f"--nodes={hosts}", f"--ntasks={hosts}", "--ntasks-per-node=1"]
    options += ["--overlap", "--mem=0", "--gres=none", "--cpu-bind=none"]  # leave all resources to the user's steps
    options += ["--no-kill", "--kill-on-bad-exit=0", "--wait=0", "--mpi=none", "--export=ALL", "--chdir=/"]
    if "SLINGSHOT_VNIS" in os.environ or "hpe_slingshot" in slurm.configuration(os.environ):
        options.append("--network=no_vni")  # Slingshot has network resources for only three steps per node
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
    """Kill `srun` without ending its step.

    srun has forked a child that cancels the step when srun dies, so that child is killed first.
    """
    for shepherd in children(srun.pid):
        kill(shepherd)
    kill(srun, signal.SIGKILL)


def without_sweepers(why: str) -> str:
    """Return the warning for a job in which the sweepers cannot start, for the reason `why`."""
    return (
        f"taskgraph cannot start its own Slurm step ({why}). If Slurm ends this job, it resumes from its last "
        "checkpoint and may leave snapshots in shared memory, and taskgraph does not requeue it after a lost host"
    )
