"""A launch returns 0 only if its job has finished, and the program of one rank has ended with the results."""

from __future__ import annotations

from pathlib import Path

import pytest

from taskgraph.core.protocol.decision import initial_decision
from taskgraph.core.protocol.ending import LONGEST_LINE, line_of_succession
from taskgraph.core.protocol.placement import assign
from tests.helpers.supervised import LIMIT_S, supervised

PROGRAM = Path(__file__).parents[2] / "programs" / "main_rank.py"
RESULT = "results [5, 5, 5]\n"
AT_THE_END = {"TASKGRAPH_FAULTS": "kill rank=0 epoch=4 phase=commit.ending"}
EARLY = {"TASKGRAPH_FAULTS": "kill rank=2 epoch=2"}
BOTH_COMMANDS = pytest.mark.parametrize("ulfm", [False, True], ids=["plain", "with-ft"])


def test_the_rank_of_task_0_is_first_in_line_then_the_watched_ones_then_those_with_tasks():
    hosts = ["here"] * 40
    decision = initial_decision(dict(enumerate(hosts)), assign(3, hosts, 0, "buddy", [7, 20, 30]))
    line = line_of_succession(decision, lambda rank: rank in (2, 30))
    assert line[:6] == [7, 30, 2, 20, 0, 1] and len(line) == LONGEST_LINE


@pytest.mark.soak_except(0)
@BOTH_COMMANDS
def test_if_the_rank_of_task_0_dies_as_the_job_ends_another_one_is_the_main_rank(mpirun, ulfm):
    done = mpirun.run(PROGRAM, ranks=3, ulfm=ulfm, env=AT_THE_END)
    assert (done.status, done.stdout) == (0, RESULT) and "fault injected" in done.stderr, done


@pytest.mark.soak_except(0)
@BOTH_COMMANDS
@pytest.mark.parametrize("env", [{}, EARLY], ids=["", "after a death"])
def test_if_the_main_rank_dies_after_the_job_the_launch_fails(mpirun, ulfm, env):
    done = mpirun.run(PROGRAM, ranks=3, ulfm=ulfm, env=env, args=["main", "die()"])
    assert (done.status, done.stdout) == (137, ""), done


@pytest.mark.soak
@pytest.mark.parametrize("code", ["MPI.Finalize()", "store(); os._exit(0)"])
def test_a_main_rank_that_ends_in_its_own_way_has_not_died(mpirun, code):
    done = mpirun.run(PROGRAM, ranks=3, ulfm=True, args=["main", code])
    assert (done.status, done.stdout) == (0, RESULT), done


@pytest.mark.soak_except(2)
@pytest.mark.parametrize("options", [[], ["--with-ft", "no"]], ids=["in place", "by a relaunch"])
@pytest.mark.parametrize("moment", ["as the job ends", "after it"])
def test_under_a_supervisor_the_results_outlive_the_main_rank(tmp_path, options, moment):
    once = f"once({str(tmp_path / 'died')!r})"
    kill = "trace.hook = lambda point, _: point == 'commit.ending' and " + once + " and die()"
    args = ["first", kill] if moment == "as the job ends" else ["main", f"{once} and die()"]
    with supervised(args, ranks=3, options=options, program=PROGRAM) as job:
        done = job.finish(LIMIT_S)
    assert done.status == 0 and RESULT in done.stdout and (tmp_path / "died").exists(), done


@pytest.mark.soak
@BOTH_COMMANDS
@pytest.mark.parametrize("then", ["MPI.COMM_WORLD.Barrier()", "job.start()"])
@pytest.mark.parametrize(("who", "code", "status"), [("main", "1 / 0", 1), ("other", "sys.exit(4)", 4)])
def test_an_error_on_one_rank_after_a_job_ends_the_launch(mpirun, ulfm, then, who, code, status):
    job = mpirun.start(PROGRAM, ranks=2, ulfm=ulfm, args=[who, code, "all", f"{then}; print('goes on')"])
    assert job.wait(40)
    job.end()  # a rank that is killed while it starts a job leaves a note for the next one
    done = job.finish()
    assert done.status == status and "goes on" not in done.stdout, done


@pytest.mark.soak
@pytest.mark.parametrize(("env", "code"), [(EARLY, "pass"), ({}, "MPI.Finalize()")], ids=["a death", "MPI_Finalize"])
def test_ranks_that_exit_with_the_status_of_the_job_do_not_interrupt_the_main_one(mpirun, env, code):
    args = ["status", 3, "main", f"{code}; time.sleep(3)", "other", code]
    done = mpirun.run(PROGRAM, ranks=3, env=env, args=args)
    assert (done.status, done.stdout) == (3, RESULT), done


@pytest.mark.soak
def test_after_a_death_the_exit_handlers_from_before_the_import_run_too(mpirun):
    done = mpirun.run(PROGRAM, ranks=3, env=EARLY, args=["import", "atexit.register(os.write, 1, b'handler\\n')"])
    assert (done.status, sorted(done.stdout.splitlines(True))) == (0, ["handler\n", "handler\n", RESULT]), done
