"""Each message begins with the name of taskgraph, and says one thing once."""

import json
import re
import subprocess
import sys
import time
import uuid

import pytest

from tests.helpers.scripts import LIMIT_S, run, start, write

WARNS = "import logging, taskgraph as tg; tg.Job('a', 1); {}; logging.getLogger('taskgraph.loop').warning('a text')"


@pytest.mark.soak_except(1)
@pytest.mark.parametrize(
    ("setup", "said"), [("pass", "taskgraph: a text\n"), ("logging.basicConfig()", "WARNING:taskgraph.loop:a text\n")]
)
def test_a_warning_has_our_name_or_the_format_of_the_program(setup, said):
    command = [sys.executable, "-c", WARNS.format(setup)]
    assert subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stderr == said


@pytest.mark.soak
def test_a_refusal_of_all_ranks_is_printed_once(tmp_path):
    done = run(write(tmp_path, "for step in tg.steps(3, scratch=['nothing']): pass"), ranks=3)
    assert done.status == 1 and done.stderr.count("the program has no variable of this name") == 1, done


WITH_BARS = """
    from tqdm import tqdm
    for epoch in tg.steps(1, 3):
        for batch in tqdm(tg.steps(6), mininterval=0, disable=comm.rank > 0):
            comm.Barrier()
            if batch == 2:
                die_once()
            stop_at(4, batch)
            time.sleep(0.3 * (batch > 3))  # the ranks agree on the stop while they go on
"""
IN_FILE = ["sh", "-c", 'exec "$@" 2>../log', "sh"]


@pytest.mark.soak
@pytest.mark.parametrize("within", [[], pytest.param(IN_FILE, marks=pytest.mark.soak)], ids=["pipe", "file"])
def test_messages_name_nested_loops_and_stay_out_of_a_progress_bar(tmp_path, within):
    pytest.importorskip("tqdm")
    done = run(write(tmp_path / "job", WITH_BARS), within=within, checkpoint="saved", env={"JOB_STOPS": ""})
    said = (tmp_path / "log").read_text() if within else done.stderr
    assert done.status == 75 and "2/6" in said, said
    assert not re.findall(r"[^\n]taskgraph: ", said), said
    assert "taskgraph: the program goes on at epoch 1, batch 2\n" in said
    assert "verified: epoch 1, batch 2 was repeated" in said or "not verified" in said
    assert re.search(r"same command to resume at epoch \d, (batch \d|after the last batch)|at epoch 2 ", said), said


def ask(*words):
    command = [sys.executable, "-m", "taskgraph", *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, check=True).stdout


@pytest.mark.soak
def test_a_job_is_seen_in_both_its_loops_and_during_its_relaunch_and_is_saved_and_stopped(tmp_path):
    source = """
        while os.path.exists("once.") and not os.path.exists("go"):
            time.sleep(0.05)
        for epoch in tg.steps(5):
            for batch in tg.steps(10**6):
                say("batch", batch)
                time.sleep(0.1)
                if os.path.exists("kill"):
                    die_once()
    """
    name = f"seen{uuid.uuid4().hex[:8]}"
    with start(write(tmp_path, source), name=name, checkpoint="saved") as job:
        job.wait_for_line("^batch 5", LIMIT_S)
        views = (ask("top", "--once", name) for _ in range(20))  # the first record may be older than the inner loop
        assert any(" of 1,000,000" in view.partition("0 of 5, batch ")[2] for view in views)
        assert json.loads(ask("save", "--json", name))["bytes"] > 0
        (tmp_path / "kill").touch()
        job.wait_for_line("launching it again", LIMIT_S)
        assert [one["state"] for one in json.loads(ask("status", "--json", name))] == ["relaunching"]
        assert "none before this relaunch" in ask("top", "--once", name)
        (tmp_path / "go").touch()
        job.wait_for_line("goes on at epoch 0", LIMIT_S)
        time.sleep(0.5)
        assert "has stopped" in ask("stop", name)
        done = job.finish(LIMIT_S)
    assert done.status == 75, done
    after_relaunch = done.stderr[done.stderr.index("taskgraph: the program goes on") :]
    assert all(line.startswith("taskgraph: ") for line in after_relaunch.splitlines()), done


@pytest.mark.soak
def test_a_warning_of_the_first_run_in_a_process_has_our_name():
    command = [sys.executable, "-c", "import taskgraph as tg; tg.run(lambda comm: comm.allreduce(1), tasks=2)"]
    said = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stderr
    assert said.count("taskgraph: NOT PROTECTED: program ended without a loop") == said.count("without a loop") == 1


WITH_A_LOG = """
    import logging, sqlite3
    logging.basicConfig(filename="job.log", format="%(levelname)s %(message)s")
    class Solver(sqlite3.Connection):
        pass
    solver = Solver(":memory:")
    for step in tg.steps(6):
        logging.error("step %d %s", step, bool(solver))
        if step == 3 and once("bug"):
            raise ValueError("a bug")
"""


@pytest.mark.soak
def test_unprotected_state_is_logged_and_the_log_is_still_rolled_back(tmp_path):
    script, log = write(tmp_path, WITH_A_LOG), tmp_path / "job.log"
    failed = run(script, ranks=None, checkpoint="saved", strict=0)
    assert log.read_text().count("WARNING NOT PROTECTED: solver is") == 1
    assert "tg.register" in log.read_text() and "tg.register" not in failed.stderr

    done = run(script, ranks=None, checkpoint="saved", strict=0)
    assert re.findall(r"ERROR step (\d)", log.read_text()) == list("012345")
    assert "WARNING NOT PROTECTED: the job has resumed without the state of solver" in log.read_text()
    assert done.stderr.endswith("the result may be wrong\n") and "may differ" not in done.stderr, done
