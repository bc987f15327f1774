"""The methods of `comm` return what those of mpi4py return, wherever the tasks run, and after failures."""

from __future__ import annotations

from functools import cache
from pathlib import Path

import pytest

from taskgraph.testing import spmd

CALLS = Path(__file__).parents[2] / "programs" / "calls.py"


@cache
def of_mpi4py(ranks: int) -> list[str]:
    done = spmd.run(CALLS, ranks=ranks, args=["mpi4py"], timeout_s=240)
    assert done.status == 0 and done.stdout, done
    return done.stdout.splitlines()


@pytest.mark.soak_except(1)
@pytest.mark.parametrize(
    ("tasks", "ranks", "options"),
    [
        (3, 1, {"TASKGRAPH_REHEARSE": "1"}),
        (3, 3, {"TASKGRAPH_FAULTS": "kill rank=1 step=30"}),
        (10, 2, {}),
        (10, 5, {"TASKGRAPH_RANKS_PER_HOST": "3", "TASKGRAPH_FAULTS": "kill rank=0 step=20"}),
    ],
    ids=["rehearsed", "killed", "many tasks", "hosts"],
)
def test_every_call_returns_what_it_returns_in_mpi4py(mpirun, tasks, ranks, options):
    done = mpirun.run(CALLS, ranks=ranks, args=[tasks], env=options, ulfm=True, timeout_s=240)
    assert done.stdout.splitlines() == of_mpi4py(tasks), done
    assert ("1 failure survived" in done.stderr) == ("TASKGRAPH_FAULTS" in options)


@pytest.mark.soak
def test_so_do_calls_with_the_datatypes_and_the_serializer_of_the_program(mpirun):
    program = CALLS.with_name("own_types.py")
    plain = mpirun.run(program, ranks=3, args=["mpi4py"])
    assert plain.status == 0 and plain.stdout, plain
    done = mpirun.run(program, ranks=3, env={"TASKGRAPH_FAULTS": "kill rank=1 step=6"}, ulfm=True)
    assert done.stdout.splitlines() == plain.stdout.splitlines(), done
    assert "1 failure survived" in done.stderr
