"""What a supervisor has done on the hosts of its job between two attempts, through the launcher."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeAlias

from taskgraph.core.engine.host.early_failures import take_failures
from taskgraph.core.engine.host.left_snapshots import RescueOrder
from taskgraph.core.program_needs import OF_STEPS
from taskgraph.core.protocol.host_failure import HostFailure
from taskgraph.core.protocol.stopping import WARNINGS
from taskgraph.core.protocol.strength import Plan
from taskgraph.core.rank.start.inheritance import held_here
from taskgraph.core.system.host_directory import HostDir
from taskgraph.core.system.processes import blocked, tied
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.errors import CheckpointError, TaskgraphError
from taskgraph.ids import Epoch
from taskgraph.launch.supervisor.launch import Launch
from taskgraph.launch.supervisor.running import ignores_hangups

Allgather: TypeAlias = Callable[[Any], list[Any]]

_ANSWER = "taskgraph's errand: "
_END_S = 5.0


def _failures(attempt: SupervisedAttempt, member: int, allgather: Allgather) -> list[HostFailure]:
    return [one for some in allgather(take_failures(attempt.supervisor_id)) for one in some]


def _rescue(attempt: SupervisedAttempt, member: int, allgather: Allgather) -> Epoch | None:
    """Rescue the snapshots of all hosts, and return the boundary of the newest checkpoint.

    Raises CheckpointError in all processes if one of them has failed.
    """
    from taskgraph.core.engine.host.rescue import Rescue  # it needs NumPy, and most jobs need no rescue

    held = held_here(attempt)
    everywhere = allgather([order.host for _, order in held])
    # Of the processes of a machine, the first one writes.
    member_of = {host: one for one, hosts in reversed(list(enumerate(everywhere))) for host in hosts}
    own = [(directory, order) for directory, order in held if member_of[order.host] == member]

    def write(directory: HostDir, order: RescueOrder) -> tuple[Epoch, str]:
        try:
            (rescue := Rescue(directory, order)).write(hosts=len(member_of))
            newest = rescue.outcome()
        except (TaskgraphError, OSError) as error:
            return 0, str(error)
        return 0 if newest is None else newest.name.boundary, ""

    with ThreadPoolExecutor(len(own) or 1) as pool:  # the hosts of a machine wait for each other
        answers = [one for some in allgather(list(pool.map(lambda one: write(*one), own))) for one in some]
    for problem in filter(None, (problem for _, problem in answers)):
        raise CheckpointError(problem)
    return max((boundary for boundary, _ in answers), default=0) or None


_ERRANDS: dict[str, tuple[Callable[[SupervisedAttempt, int, Allgather], Any], float]] = {
    "failures": (_failures, 60.0),
    "rescue": (_rescue, 3600.0),
}
"""Each with the seconds that it may take."""


def collect_failures(launch: Launch, plan: Plan, attempt: SupervisedAttempt) -> list[HostFailure]:
    """Return the notes that ranks have left on the hosts of a plan. Raises TaskgraphError."""
    return [HostFailure(*one) for one in _send("failures", launch, plan, attempt)]


def rescue_snapshots(launch: Launch, plan: Plan, attempt: SupervisedAttempt) -> Epoch | None:
    """Run `_rescue` on the hosts of a plan. Raises TaskgraphError."""
    boundary: Epoch | None = _send("rescue", launch, plan, attempt)
    return boundary


def _send(errand: str, launch: Launch, plan: Plan, attempt: SupervisedAttempt) -> Any:
    do, limit_s = _ERRANDS[errand]
    if launch.is_on_this_machine:
        return do(attempt, 0, lambda value: [value])
    slots = launch.hosts_now(())
    answering = Plan({host: ranks for host, ranks in plan.ranks_of.items() if host in slots}, slots)
    program = [sys.executable, "-P", "-m", __name__, errand, attempt.encode()]
    line = tied(launch.command(answering, is_again=True, needs=OF_STEPS, errand=program).line)
    environ = {**launch.environ, "TASKGRAPH_SUPERVISED": "", "SLURM_OVERLAP": "1"}
    with blocked(signal.SIGTERM), blocked(signal.SIGINT):
        launcher = subprocess.Popen(
            line,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
            env=environ,
            start_new_session=ignores_hangups(),
        )
    try:
        output, _ = launcher.communicate(timeout=limit_s)
    except subprocess.TimeoutExpired:
        launcher.kill()
        launcher.wait(_END_S)
        raise TaskgraphError(f"the hosts did not respond within {limit_s:.0f} s") from None
    if _ANSWER not in output:
        raise TaskgraphError(f"the launcher exited with status {launcher.returncode}")
    result, problem = json.loads(output.partition(_ANSWER)[2].partition("\n")[0])
    if problem:
        raise TaskgraphError(problem)
    return result


def _serve(errand: str, attempt: str) -> None:
    for number in (signal.SIGTERM, *WARNINGS):  # they ask for a checkpoint, and one is being written
        signal.signal(number, signal.SIG_IGN)
    os.environ.pop("TASKGRAPH_SUPERVISED", None)
    from mpi4py import MPI

    world = MPI.COMM_WORLD
    try:
        answer = _ERRANDS[errand][0](SupervisedAttempt.decode(attempt), world.rank, world.allgather), ""
    except TaskgraphError as error:
        answer = None, str(error)
    except Exception as error:  # the others would wait for this process
        print(f"{_ANSWER}{json.dumps((None, repr(error)))}", flush=True)
        world.Abort(1)
    if world.rank == 0:
        print(f"{_ANSWER}{json.dumps(answer)}", flush=True)


if __name__ == "__main__":
    _serve(*sys.argv[1:])
