"""Nothing of an old generation reaches a new one, even on a rank that stays between the two for long."""

from pathlib import Path

import pytest

PROGRAM = Path(__file__).parents[2] / "programs" / "late_rank.py"
OVER_TCP = ("--mca", "btl", "self,tcp", "--mca", "btl_tcp_if_include", "lo")


def run(mpirun, directory, scenario):
    env = {"TASKGRAPH_RANKS_PER_HOST": "1"}
    done = mpirun.run(PROGRAM, ranks=3, args=[scenario], env=env, flags=OVER_TCP, cwd=directory, timeout_s=40)
    assert (done.status, done.stdout) == (0, "right\n") and "1 failure survived (rank 2 lost)" in done.stderr, done
    return done


@pytest.mark.parametrize("scenario", ["announced_copy", "garbled_stream", "overwritten_result"])
def test_a_message_that_arrives_between_two_generations_has_no_effect(mpirun, tmp_path, scenario):
    run(mpirun, tmp_path, scenario)


def test_a_copy_that_its_generation_has_left_unfinished_is_given_up(mpirun, tmp_path):
    run(mpirun, tmp_path, "unfinished_copy")


def test_a_warning_that_was_dropped_with_its_generation_is_printed_once(mpirun, tmp_path):
    assert run(mpirun, tmp_path, "dropped_warning").stderr.count("adds NumPy booleans") == 1
