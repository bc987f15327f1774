"""Nothing of an old generation reaches a new one, even on a rank that stays between the two for long."""

from pathlib import Path

import pytest

PROGRAM = Path(__file__).parents[2] / "programs" / "late_rank.py"
OVER_TCP = ("--mca", "btl", "self,tcp", "--mca", "btl_tcp_if_include", "lo")


@pytest.mark.parametrize("scenario", ["announced_copy"])
def test_a_message_that_arrives_between_two_generations_has_no_effect(mpirun, tmp_path, scenario):
    env = {"TASKGRAPH_RANKS_PER_HOST": "1"}
    done = mpirun.run(PROGRAM, ranks=3, args=[scenario], env=env, flags=OVER_TCP, cwd=tmp_path, timeout_s=30)
    assert (done.status, done.stdout, done.stderr.count(" lost, ")) == (0, "right\n", 1), done
