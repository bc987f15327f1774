"""A step of its own on each host of a Slurm job, which removes the snapshots that nobody else can remove.

Slurm kills the keepers together with the launcher's step, but their snapshots stay in memory: the next attempt needs
them. If none follows, as after ``scancel``, they would stay for ever. This process sleeps until then, so it imports
nothing of taskgraph before.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress

_END_S = 5.0
_RANKS_S = 20.0
"""How long ranks may still write a checkpoint after SIGTERM, in seconds. Slurm sends SIGKILL after 30 s."""
_HOLD_S = 3600.0


@contextmanager
def sweeping(hosts: Collection[str], supervisor_id: str, environ: Mapping[str, str]) -> Iterator[None]:
    """Run a sweeper on each of some hosts, which cleans up at the end of the context at the latest."""
    from taskgraph.system.processes import blocked, tied
    from taskgraph.system.slurm import find_srun

    srun = [find_srun(environ), "--overlap", "--no-kill", "--kill-on-bad-exit=0", "--wait=0", "--mpi=none", "--quiet"]
    srun += [f"--nodelist={','.join(hosts)}", f"--nodes={len(hosts)}", f"--ntasks={len(hosts)}", "--ntasks-per-node=1"]
    command = tied([*srun, "--job-name=taskgraph-sweeper", sys.executable, "-P", __file__, supervisor_id])
    with blocked(signal.SIGTERM), blocked(signal.SIGINT), blocked(signal.SIGUSR1):
        quiet = subprocess.DEVNULL
        step = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=quiet, stderr=quiet, env=environ)
    try:
        yield
    finally:
        with suppress(subprocess.TimeoutExpired):  # it waits for a lost host
            step.communicate(b"over\n", _END_S)
        step.kill()
        step.wait()


def _serve(supervisor_id: str) -> None:
    for ignored in (signal.SIGUSR1, signal.SIGINT, signal.SIGHUP):
        signal.signal(ignored, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    is_over = False
    with suppress(KeyboardInterrupt):
        is_over = bool(sys.stdin.readline())
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if not is_over:
        _wait_for_end_of_job()
    _sweep(supervisor_id, 0.0 if is_over else _RANKS_S)


def _wait_for_end_of_job() -> None:
    """Wait until Slurm ends the job: a signal may mean only this step. Queue it again if its first host is lost."""
    from taskgraph.errors import UsageError
    from taskgraph.system import slurm

    deadline = time.monotonic() + _HOLD_S
    while slurm.batch_state(os.environ) is slurm.BatchState.RUNS and time.monotonic() < deadline:
        time.sleep(2.0)
    with suppress(UsageError):
        slurm.requeue_deserted(os.environ)


def _sweep(supervisor_id: str, patience_s: float) -> None:
    from taskgraph.engine.host.roster import read_roster
    from taskgraph.engine.host.stale_runs import remove_stale_runs
    from taskgraph.errors import TaskgraphError
    from taskgraph.rank.start import inheritance
    from taskgraph.system.processes import alive
    from taskgraph.system.user_directory import remove_if_empty, shared_memory

    deadline = time.monotonic() + patience_s
    for directory, _ in inheritance.directories(shared_memory(), supervisor_id):
        with suppress(TaskgraphError, OSError):
            while any(alive(entry.process) for entry in read_roster(directory)) and time.monotonic() < deadline:
                time.sleep(0.1)
            inheritance.end_all(directory)
            inheritance.remove(directory)
    remove_stale_runs(shared_memory())  # what a keeper was removing when it was killed
    for of_user in shared_memory().glob(f"taskgraph-{os.geteuid()}*"):
        remove_if_empty(of_user)


if __name__ == "__main__":
    _serve(sys.argv[1])
