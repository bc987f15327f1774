"""A signal to all processes of a job also kills its external solvers. What an epoch makes of that is never saved."""

import os
import signal
import subprocess
from contextlib import suppress

import pytest

from taskgraph.core.checkpoints.stop_signals import Subprocesses
from taskgraph.core.protocol.ending import STOPPED_EARLY
from taskgraph.core.system.processes import Process, descendants, name
from tests.core.checkpoints.test_stops import LIMIT_S, PROGRAM, started

SOLVER = PROGRAM.with_name("external_solver.py")


def signal_all(job, number):
    """Signal the ranks and then their solvers, as Slurm does."""
    ranks = [Process.of(pid) for pid in job.ranks().values() or [job.pid]]
    solvers = [one for rank in ranks for one in descendants(rank) if name(one) == "sleep"]
    for process in (*ranks, *solvers):
        with suppress(ProcessLookupError):
            os.kill(process.pid, number)


@pytest.mark.soak_except(0, 1)
@pytest.mark.parametrize(
    ("launcher", "kind", "number"),
    [
        ("mpirun", "graph", signal.SIGTERM),
        ("python", "graph", signal.SIGTERM),
        ("mpirun", "steps", signal.SIGTERM),
        ("python", "steps", signal.SIGTERM),
        ("taskgraph run", "raising graph", signal.SIGTERM),
        ("mpirun", "graph", signal.SIGUSR2),
    ],
)
def test_an_epoch_whose_solver_the_signal_has_killed_is_computed_again(launcher, kind, number, tmp_path):
    with started(launcher, kind, tmp_path, program=SOLVER) as job:
        job.wait_for_line("^solving")
        signal_all(job, number)
        done = job.finish(LIMIT_S)
    assert done.status == STOPPED_EARLY and "may have ended its subprocesses too" in done.stderr, done
    (tmp_path / "go").touch()
    with started(launcher, kind, tmp_path, program=SOLVER) as job:
        done = job.finish(LIMIT_S)
    assert set(done.stdout.splitlines()) == {"scores 0.0 1.0 2.0 3.0 4.0 5.0"}, done


def test_only_a_child_of_the_current_epoch_counts():
    subprocesses = Subprocesses()
    subprocesses.note_epoch(0)
    subprocess.run(["true"], check=True, timeout=10)
    subprocesses.note_epoch(0)
    assert subprocesses.may_be_hit(signal.SIGTERM)
    subprocesses.note_epoch(1)
    assert not subprocesses.may_be_hit(signal.SIGTERM)

    with subprocess.Popen(["sh", "-c", "trap '' USR1; echo; read line"], stdin=-1, stdout=-1) as child:
        child.stdout.readline()
        assert subprocesses.may_be_hit(signal.SIGTERM) and not subprocesses.may_be_hit(signal.SIGUSR1)
