"""One process, ranks as threads and ranks of MPI: whatever a job runs on, it gives the same."""

from __future__ import annotations

from pathlib import Path

import pytest
from programs import put_then_write

import taskgraph as tg

PROGRAM = Path(__file__).parents[2] / "programs" / "put_then_write.py"
AS_PUT = [f"task {task} got another value than was put of: nothing" for task in range(2)]


def test_a_value_is_what_it_was_when_it_was_put_in_one_process():
    said: list[str] = []
    assert put_then_write.job(said.append).start() == 0
    assert sorted(said) == AS_PUT


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_value_is_what_it_was_when_it_was_put_with_ranks_as_threads(ranks):
    said: list[str] = []
    assert tg.testing.run(put_then_write.job(said.append), ranks=ranks) == 0
    assert sorted(said) == AS_PUT


def test_a_value_is_what_it_was_when_it_was_put_over_mpi(mpirun):
    done = mpirun.run(PROGRAM, ranks=2)
    assert sorted(done.stdout.splitlines()) == AS_PUT, done
