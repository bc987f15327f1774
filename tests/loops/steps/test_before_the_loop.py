"""What happens to a job of `tg.steps` before its loop, or without one."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from taskgraph.core.system.driver_source import shows_steps
from tests.helpers.scripts import LIMIT_S, WITHOUT_SEGMENTS, run, start, write


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("flags", [(), ("--ulfm",)])
def test_an_exception_of_one_rank_ends_the_job(tmp_path, flags):
    done = run(write(tmp_path, "comm.rank and open('missing.toml')\nfor _ in tg.steps(3): pass\n"), flags=flags)
    assert done.status == 1, done
    assert "taskgraph: rank 1 failed before the job began: FileNotFoundError" in done.stderr


@pytest.mark.soak
def test_a_kill_in_a_program_without_a_loop_is_no_success(tmp_path):
    script = tmp_path / "script.py"
    rank = "os.environ.get('PMI_RANK') or os.environ['OMPI_COMM_WORLD_RANK']"
    script.write_text(f"import os, taskgraph\nif ({rank}) == '1': os.kill(os.getpid(), 9)\n")
    done = run(script)
    assert done.status == 137, done
    if b"HYDRA" in subprocess.run(["mpirun", "--version"], capture_output=True, timeout=60).stdout:
        assert "relaunches in a row made no progress" in done.stderr, done  # MPICH does not tell us the rank
    else:
        assert "rank 1 was killed" in done.stderr, done


@pytest.mark.soak
def test_a_late_rank_is_named_while_the_others_are_in_the_start_of_mpi(tmp_path):
    script = tmp_path / "script.py"
    script.write_text(
        "import os, time, taskgraph as tg\n"
        "from taskgraph.loops.steps import late_ranks as late\n"
        "late.LATE_S = 4\n"
        "while os.environ['RANK'] == '2' and not os.path.exists('named'): time.sleep(0.05)\n"
        "for step in tg.steps(2): pass\n"
    )
    with start(script, ranks=3, flags=["--torch"]) as job:
        job.wait_for_line("rank 2 has not come to tg.steps", LIMIT_S)
        (tmp_path / "named").touch()
        done = job.finish(LIMIT_S)
    assert (done.status, done.stderr.count("not come to")) == (0, 1), done


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("shell", ['printf "6\\n3\\n" | "$@"', 'printf "6\\n3\\n" > deck; "$@" < deck'])
def test_a_relaunch_gets_the_standard_input_again(tmp_path, shell):
    source = """
        steps, rate = comm.bcast((int(input()), int(input())) if comm.rank == 0 else None)
        total = 0
        for step in tg.steps(steps):
            total += comm.allreduce(rate)
            step == 3 and die_once()
        say(total)
    """
    done = run(write(tmp_path, source), within=("sh", "-c", shell, "sh"))
    assert (done.status, done.stdout) == (0, "36\n"), done
    assert "goes on at step 3" in done.stderr


@pytest.mark.soak
def test_ranks_that_multiprocessing_has_started_get_advice(tmp_path):
    script = tmp_path / "script.py"
    script.write_text(
        "import multiprocessing, time, taskgraph as tg\n"
        "def worker():\n"
        "    for step in tg.steps(30): time.sleep(0.1)\n"
        "if __name__ == '__main__':\n"
        "    workers = [multiprocessing.get_context('spawn').Process(target=worker) for _ in range(2)]\n"
        "    [one.start() for one in workers], [one.join() for one in workers]\n"
    )
    assert "as mp.spawn" in run(script, ranks=1).stderr


@pytest.mark.parametrize(
    ("driver", "module", "expected"),
    [
        ("import taskgraph as tg\nfor _ in tg.steps(3): pass", "", True),
        ("from solver import main", "from taskgraph import steps", True),
        ("import taskgraph\nimport solver\ntaskgraph.steps(1)", "import taskgraph as t\nt.run(f)", False),
        ("import taskgraph as tg\ndef f(comm):\n    comm.steps(3)\ntg.run(f)", "", False),
        ("import elsewhere", "", False),
        ("print 'tg.steps'", "", False),
    ],
)
def test_the_source_of_a_driver_shows_whether_it_needs_ulfm(tmp_path, monkeypatch, driver, module, expected):
    (tmp_path / "driver.py").write_text(driver)
    (tmp_path / "solver.py").write_text(module)
    monkeypatch.chdir(tmp_path)
    assert shows_steps([sys.executable, "-u", str(tmp_path / "driver.py")]) == expected
    assert shows_steps([sys.executable, "-m", "driver"]) == expected


@pytest.mark.soak
def test_stacks_shows_the_main_thread_of_a_rank_that_waits_within_the_loop(tmp_path):
    source = """
        import threading
        threading.Thread(target=lambda: threading.Event().wait(), daemon=True).start()
        for step in tg.steps(3):
            comm.rank and step == 1 and print("stuck", flush=True)
            while comm.rank and step == 1 and not os.path.exists("seen"):
                time.sleep(0.05)
    """
    name = f"stacks{os.getpid()}"
    with start(write(tmp_path, source), name=name) as job:
        job.wait_for_line("^stuck", LIMIT_S)
        command = [sys.executable, "-m", "taskgraph", "stacks", name]
        for _ in range(50):  # until the job has written its record
            if (shown := subprocess.run(command, capture_output=True, text=True, timeout=60)).returncode == 0:
                break
        (tmp_path / "seen").touch()
        job.finish(LIMIT_S)
    assert shown.stdout.count("in <module>") == 2, shown


@pytest.mark.soak
@pytest.mark.parametrize(("ending", "status"), [("die_once(rank=1)", 0), ("comm.rank and sys.exit(9)", 9)])
def test_a_kill_before_the_loop_is_told_from_an_exit_with_the_number_of_its_signal(tmp_path, ending, status):
    source = f"""
        comm.Barrier()
        {ending}
        for step in tg.steps(2):
            pass
    """
    done = run(write(tmp_path, WITHOUT_SEGMENTS + source), ranks=2)
    assert (done.status, "launching it again" in done.stderr) == (status, status == 0), done
