"""A graph on three hosts under ``mpirun`` without options."""

import sys
from pathlib import Path

from batch import EPOCHS, MS, RING, TASKS, kill, pids, ranks, undisturbed

THREE = ("--nodes=3", "--ntasks-per-node=2", "--no-requeue")
MPIRUN = [str(Path(sys.executable).with_name("mpirun")), "--allow-run-as-root", "--bind-to", "none"]
PLAIN = [*MPIRUN, sys.executable, str(RING), str(TASKS), str(EPOCHS), str(MS)]


def test_it_survives_the_death_of_one_rank_and_then_of_all_ranks_of_the_first_host(lab, submit):
    job = submit(PLAIN, *THREE)
    job.wait_for_line(r"^epoch 20$")
    kill(lab, "n2", ranks(lab, "n2")[0])
    job.wait_for_line(r"^epoch 60$")
    lab.run("n1", "kill", "-9", *ranks(lab, "n1"))
    assert job.finish() == "COMPLETED" and job.results() == undisturbed(), job.text()
    assert "ends when one of its ranks dies" not in job.text() and "IS MISSING" not in job.text()


def test_mpirun_returns_the_status_of_the_job_after_the_waiters_of_all_hosts_have_connected(submit):
    program = [sys.executable, str(RING.with_name("waited.py")), "status", "3"]
    job = submit(["sh", "-c", 'for _ in 1 2 3; do "$@"; echo "returned $?"; done', "sh", *MPIRUN, *program], *THREE)
    assert job.finish() == "COMPLETED" and job.text().count("returned 3\n") == 3, job.text()
    assert "PMIX ERROR" not in job.text()


def test_it_fails_if_all_ranks_die(lab, submit):
    job = submit(PLAIN, *THREE)
    job.wait_for_line(r"^epoch 20$")
    victims = {host: ranks(lab, host) for host in lab.names}
    for number in ("-STOP", "-KILL"):  # stopped first, so that none of them can end the job
        for host, found in victims.items():
            lab.run(host, "kill", number, *found)
    assert job.finish() == "FAILED" and "all its ranks have died" in job.text(), job.text()


def test_it_ends_if_a_daemon_dies(lab, submit):
    job = submit(PLAIN, *THREE)
    job.wait_for_line(r"^epoch 20$")
    kill(lab, "n2", pids(lab, "n2", r"^\S*prted")[0])
    assert job.finish() == "FAILED", job.text()
    assert "lost communication with a remote daemon" in job.text() and not job.results(), job.text()
    assert "it ends the job; to survive" in job.text() and "IS MISSING" in job.text().splitlines()[-1]
