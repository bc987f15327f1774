"""However a graph ends, it forgets neither a request for that end nor the calls of its committed epochs."""

from pathlib import Path

import pytest

PROGRAM = Path(__file__).parents[1] / "programs" / "callbacks.py"


def logged(directory):
    return list(map(int, (directory / "log.txt").read_text().split()))


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(("option", "rank"), [("--call-ends", 1), ("--call-ends", 0), ("--committed-ends", 1)])
def test_a_recovery_keeps_a_shutdown_from_a_callback(mpirun, tmp_path, option, rank):
    env = {"TASKGRAPH_PROTECT_EVERY": "1", "TASKGRAPH_FAULTS": f"kill rank={rank} epoch=21 phase=compute.end"}
    done = mpirun.run(PROGRAM, ranks=2, args=[option, 20], env=env, cwd=tmp_path, ulfm=True)
    assert (done.status, done.stdout) == (0, "22\n"), done
    assert "takes over" in done.stderr
    assert set(logged(tmp_path)) == set(range(22))


@pytest.mark.soak
def test_such_a_shutdown_is_named_once_and_repeats_no_call_when_ranks_have_run_ahead(mpirun, tmp_path):
    env = {"TASKGRAPH_LOOKAHEAD": "16", "TASKGRAPH_PROTECT_EVERY": "8"}
    done = mpirun.run(PROGRAM, ranks=2, args=["--call-ends", 20], env=env, cwd=tmp_path)
    assert int(done.stdout) < 60, done
    assert logged(tmp_path) == list(range(int(done.stdout)))
    assert done.stderr.count("call shutdown in a processor") == 1


@pytest.mark.soak
@pytest.mark.parametrize("lookahead", ["0", "16"])
def test_an_error_leaves_the_calls_of_all_epochs_before_it(mpirun, tmp_path, lookahead):
    env = {"TASKGRAPH_LOOKAHEAD": lookahead, "TASKGRAPH_PROTECT_EVERY": "40"}
    done = mpirun.run(PROGRAM, ranks=2, args=["--raises", 50], env=env, cwd=tmp_path)
    assert done.status == 1, done
    assert logged(tmp_path) == list(range(50))


@pytest.mark.soak
def test_with_checkpoints_these_calls_are_left_to_the_resume(mpirun, tmp_path):
    env = {"TASKGRAPH_CHECKPOINT": "saved", "TASKGRAPH_PROTECT_EVERY": "40"}
    done = mpirun.run(PROGRAM, ranks=2, args=["--raises", 50], env=env, cwd=tmp_path)
    assert "up to epoch 49, are left to the run that resumes" in done.stderr
    mpirun.run(PROGRAM, ranks=2, env=env, cwd=tmp_path)
    assert logged(tmp_path) == list(range(300))


@pytest.mark.soak
def test_more_epochs_do_not_continue_a_job_that_shut_down_in_its_last_one(mpirun, tmp_path):
    for epochs in 30, 60:
        arguments = ["--epoch-ends", 29, "--epochs", epochs]
        done = mpirun.run(PROGRAM, ranks=2, args=arguments, env={"TASKGRAPH_CHECKPOINT": "saved"}, cwd=tmp_path)
        assert done.stdout == "30\n", done
