"""The same command runs again, as in a chain of batch jobs, and its job may have finished."""

from __future__ import annotations

import os
import shutil
import subprocess

import h5py
import pytest
from click.testing import CliRunner

import taskgraph as tg
from taskgraph.cli.main import main
from taskgraph.core.system.driver_source import literal_options, source_of
from tests.helpers.scripts import LIMIT_S, run, write

LOGGED = """
    rate, total = 1, 0
    log = open("log.txt", "w") if comm.rank == 0 else None
    for step in tg.steps(10):
        total += rate
        if log:
            print(step, total, file=log, flush=True)
        stop_at(5, step)
        time.sleep(0.2 if step >= 5 and "JOB_STOPS" in os.environ else 0)  # the request goes through etcd
    say("total", total)
"""
STOPS = {"JOB_STOPS": ""}


def test_a_run_that_starts_afresh_keeps_the_final_state_of_the_last_one(tmp_path):
    script, saved = write(tmp_path, LOGGED), str(tmp_path / "saved")
    assert run(script, ranks=None, checkpoint=saved).status == 0
    assert run(script, ranks=None, checkpoint=saved, checkpoint_every=2, env=STOPS).status == 75
    assert not tg.load_checkpoint(saved).is_final

    rows = CliRunner().invoke(main, ["checkpoint", "list", saved]).output.splitlines()
    (name,) = [row.split()[1] for row in rows if "final state" in row]
    assert CliRunner().invoke(main, ["checkpoint", "rewind", saved, name]).exit_code == 0
    assert tg.load_checkpoint(saved)[0]["total"] == 10


def test_an_idempotent_command_starts_resumes_and_then_leaves_its_files_alone(tmp_path):
    source = f"\n    open('starts', 'a').close(), os.utime('starts'), open('input').read(), os.getenv('RATE'){LOGGED}"
    script, log = write(tmp_path, source), tmp_path / "log.txt"
    (tmp_path / "input").write_text("1")
    options = {"checkpoint": "saved", "resume": "idempotent", "ranks": 1}  # the supervisor decides
    assert run(script, env=STOPS, **options).status == 75
    assert "goes on at step" in run(script, **options).stderr
    assert len(log.read_text().splitlines()) == 10

    def times():
        return [path.stat().st_mtime_ns for path in (log, tmp_path / "starts")]

    def computed(*arguments, **more):
        done = run(script, *arguments, **options, **more)
        assert done.status == 0 and done.stdout.startswith("total"), done
        return done.stderr

    before = times()
    again = run(script, **options)
    assert (again.status, again.stdout) == (0, ""), again
    assert "job 'script' has finished" in again.stderr
    assert times() == before
    assert "the command line differs. Job 'script' is kept" in computed("2")
    assert "the environment variable RATE differs" in computed(env={"RATE": "2"})
    (tmp_path / "input").write_text("2")
    assert "input has changed" in computed()


@pytest.mark.soak
@pytest.mark.parametrize(("ranks", "asks"), [(None, False), (None, True), (2, False)])
def test_a_program_that_computes_its_options_ends_at_its_loop_and_gets_its_files_back(tmp_path, ranks, asks):
    options = "checkpoint=sys.argv[1], resume='idempotent'"
    source = LOGGED.replace("tg.steps(10)", f"tg.steps(10, {options})")
    script = write(tmp_path, f"\n    tg.resuming({options}){source}" if asks else source)
    assert run(script, "saved", ranks=ranks).stdout == "total 10\n"
    finished = (tmp_path / "log.txt").read_text()

    again = run(script, "saved", ranks=ranks)
    assert (again.status, again.stdout, again.stderr.count("has finished")) == (0, "", 1), again
    assert (tmp_path / "log.txt").read_text() == finished
    runs = [run(script, "saved", "more", ranks=ranks) for _ in range(1 + (asks and ranks is None))]
    assert runs[-1].stdout == "total 10\n" and "is kept for its own command" in runs[-1].stderr, runs
    assert (tmp_path / "log.txt").read_text() == finished


@pytest.mark.parametrize("ranks", [1, None], ids=["supervised", "alone"])
def test_a_finished_job_is_not_skipped_once_its_input_its_module_or_its_output_has_changed(tmp_path, ranks):
    source = """
    import h5py, model, subprocess
    forcing = h5py.File("forcing.h5")["f"][0]
    for step in tg.steps(10):
        open(f"frame{step}", "w").close()
        stop_at(5, step)
        time.sleep(0.2 if step >= 5 and "JOB_STOPS" in os.environ else 0)
    subprocess.run(["rm", "frame9"])
    """
    for checkout, text in [("old", ""), ("new", "CORRECTED = True")]:
        (tmp_path / checkout).mkdir()
        (tmp_path / checkout / "model.py").write_text(text)
    script = write(tmp_path, source)

    def submit(checkout="old", **env):
        path = os.pathsep.join([str(tmp_path / checkout), *filter(None, [os.getenv("PYTHONPATH")])])
        done = run(script, ranks=ranks, checkpoint="saved", resume="idempotent", env=env | {"PYTHONPATH": path})
        return done.status, done.stderr

    def force(value):
        with h5py.File(tmp_path / "forcing.h5", "w") as file:
            file["f"] = [value]

    force(1)
    assert [submit(**STOPS)[0], submit()[0]] == [75, 0]
    status, said = submit()
    assert status == 0 and "To compute it anyway, pass resume='auto'" in said, said
    force(2)
    (tmp_path / "frame0").unlink()  # the first of the two runs has written it
    status, said = submit()
    assert status == 0 and "forcing.h5 has changed; its output frame0 is missing" in said, said
    assert (tmp_path / "frame0").exists()
    status, said = submit("new")
    assert status == 0 and "from the beginning" in said and "new/model.py has changed" in said, said


def test_a_finished_job_whose_checkpoints_are_damaged_is_not_replaced(tmp_path):
    script, options = write(tmp_path, "for step in tg.steps(3): pass"), {"ranks": None, "checkpoint": "saved"}
    assert run(script, **options).status == 0
    for manifest in tmp_path.glob("saved/script/*/manifest"):
        manifest.write_text("damaged")
    refused = run(script, resume="idempotent", **options)
    assert refused.status == 1 and "has no readable checkpoint of it" in refused.stderr, refused
    shutil.rmtree(tmp_path / "saved")
    assert run(script, resume="idempotent", **options).status == 0


@pytest.mark.soak
def test_a_program_with_tg_run_has_finished_only_when_the_code_after_its_job_has(tmp_path):
    source = """
    def fit(comm):
        for _ in comm.steps(3):
            pass
    tg.run(fit, tasks=1, name="fit", checkpoint="saved")
    say("ran")
    sys.exit(3 if once("fails") else 0)
    """
    runs = [run(write(tmp_path, source), ranks=1, resume="idempotent") for _ in range(3)]
    assert [(done.status, done.stdout) for done in runs] == [(3, "ran\n"), (0, "ran\n"), (0, "")], runs


@pytest.mark.parametrize(
    ("calls", "options"),
    [
        ("tg.steps(3, backups=n); steps(4, name='a', resume='never')", {"name": "a", "resume": "never"}),
        ("tg.Job('ring', 4); other.steps(name=name)", {"name": "ring"}),
        ("tg.steps(3, name=name)", None),
        ("tg.steps(3, **options)", None),
        ("tg.run(f, name='a'); tg.run(f, name='b')", None),
        ("os.environ['TASKGRAPH_NAME'] = 'a'; tg.steps(3)", None),
        ("library.train()", None),
    ],
)
def test_options_are_read_from_the_source_only_if_it_leaves_no_doubt(tmp_path, calls, options):
    (tmp_path / "driver.py").write_text("import helper")
    (tmp_path / "helper.py").write_text(f"import taskgraph as tg\nfrom taskgraph import steps\n{calls}")
    source = source_of(["python", str(tmp_path / "driver.py")])
    assert literal_options(source.values(), ("name", "resume")) == options


@pytest.mark.parametrize("system", ["slurm", "pbs"])
@pytest.mark.parametrize(("given", "taken"), [({}, "idempotent"), ({"TASKGRAPH_RESUME": "changed"}, "changed")])
def test_a_batch_script_is_idempotent_unless_the_user_has_chosen_otherwise(system, given, taken):
    script = CliRunner().invoke(main, [system, "script", "--checkpoint", "/c", "driver.py"]).stdout
    exports = [line for line in script.splitlines() if line.startswith("export ")]
    command = ["/bin/bash", "-c", "\n".join([*exports, "echo $TASKGRAPH_RESUME"])]
    assert subprocess.run(command, env=given, capture_output=True, text=True, timeout=LIMIT_S).stdout == f"{taken}\n"


def test_a_task_of_an_array_says_how_to_continue_its_unfinished_sibling_and_a_chain_does(tmp_path):
    script = write(tmp_path, LOGGED)

    def task(number, env=None, **options):
        env = {"SLURM_ARRAY_TASK_ID": str(number), **(env or {})}
        return run(script, ranks=None, checkpoint="saved", env=env, **options)

    assert task(1, STOPS).status == 75
    assert "set TASKGRAPH_ARRAY=chain, and continue that job with TASKGRAPH_NAME=script.1" in task(2).stderr
    assert "TASKGRAPH_ARRAY" not in task(3).stderr
    chained = task(4, array="chain", name="script.1")
    assert chained.stdout == "total 10\n" and "goes on at step 6" in chained.stderr, chained


@pytest.mark.soak
def test_a_program_that_starts_afresh_after_a_finished_run_is_not_told_that_it_resumes(tmp_path):
    script = write(tmp_path, "say(tg.resuming())\nfor step in tg.steps(3): pass")
    assert [run(script, ranks=None, checkpoint="saved").stdout for _ in range(2)] == ["False\n", "False\n"]
