"""A request that is refused again and again ends the job, which then goes on as after any other failure."""

import re
from contextlib import chdir
from pathlib import Path

import pytest

from tests.helpers.supervised import LIMIT_S, supervised

PROGRAM = Path(__file__).parents[2] / "programs" / "damaging_host.py"
TWO_HOSTS = {"TASKGRAPH_RANKS_PER_HOST": "1"}
OF_COPY = "the copy of snapshot 4 of task 0 from rank 0 was refused because the content does not match its checksum"
OF_PIECE = "shared state of snapshot 4 from rank 0 did not match its digest"


def epochs_of(done):
    return [int(epoch) for epoch in re.findall(r"^epoch (\d+)", done.stdout, re.MULTILINE)]


@pytest.mark.parametrize(("kind", "cause"), [("copy", OF_COPY), ("piece", OF_PIECE)], ids=["copy", "piece"])
def test_the_job_names_the_cause_takes_no_more_memory_and_is_rescued(mpirun, tmp_path, kind, cause):
    env = TWO_HOSTS | {"TASKGRAPH_CHECKPOINT": str(tmp_path / "saved"), "TASKGRAPH_CHECKPOINT_EVERY": "1000"}
    failed = mpirun.run(PROGRAM, ranks=2, args=[kind], env=env, cwd=tmp_path)
    assert failed.status == 1 and f"rank 1: {cause}, 5 times in a row" in failed.stderr, failed
    taken = [int(mib) for mib in re.findall(r"^MiB (\d+)", failed.stdout, re.MULTILINE)]
    assert len(taken) == 5 and max(taken) <= taken[0] + 1, failed

    resumed = mpirun.run(PROGRAM, ranks=2, args=[kind], env=env, cwd=tmp_path)
    assert resumed.status == 0 and "right" in resumed.stdout and epochs_of(resumed)[0] >= 3, resumed


@pytest.mark.parametrize("kind", ["loop", pytest.param("copy", marks=pytest.mark.soak)])
def test_the_supervisor_launches_it_again_even_if_the_program_catches_every_exception(tmp_path, kind):
    with chdir(tmp_path), supervised([kind], ranks=2, program=PROGRAM, env=TWO_HOSTS) as job:
        done = job.finish(LIMIT_S)
    assert f"{OF_COPY}, 5 times in a row" in done.stderr and "swallowed" not in done.stdout, done
    assert done.status == 0 and "right" in done.stdout and epochs_of(done).count(0) == 1, done
