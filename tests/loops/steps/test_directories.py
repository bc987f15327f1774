"""A job resumes although its working directory, or the temporary directory of its batch job, has changed."""

from __future__ import annotations

import shutil
import signal

import pytest

from taskgraph.core.checkpoints.place import anchored
from taskgraph.core.system.invocation import temporary_directories, with_moves
from tests.helpers.scripts import run, stopped_and_resumed, write

STOPS = {"JOB_STOPS": ""}
LOOP = """
    for step in tg.steps(10):
        if step == 3 and "STAGES" in os.environ:
            os.makedirs("later", exist_ok=True)
            os.chdir("later")
        with open("log.txt", "a") as log:
            print(step, file=log)
        stop_at(5, step)
"""


def entering(directory):
    return f"\n    os.makedirs(directory := {directory}, exist_ok=True), os.chdir(directory){LOOP}"


def logs_in(folder):
    return {str(path.parent.relative_to(folder)): path.read_text().split() for path in folder.rglob("log.txt")}


@pytest.mark.soak
def test_a_program_that_enters_a_new_directory_at_each_start_goes_on_in_the_first(tmp_path):
    _, second = stopped_and_resumed(write(tmp_path, entering("f'trial-{os.getpid()}'")))
    assert "goes on at step 6" in second.stderr
    assert list(logs_in(tmp_path).values()) == [list("0123456789")]
    assert list(tmp_path.rglob("saved")) == [tmp_path / "saved"]


@pytest.mark.soak
def test_the_directory_of_the_command_counts_also_if_the_program_leaves_it_before_it_imports_taskgraph(tmp_path):
    (tmp_path / "script.py").write_text(
        "import os\nos.chdir('case')\nimport taskgraph as tg\nfor _ in tg.steps(2): pass"
    )
    (tmp_path / "case").mkdir()
    assert run(tmp_path / "script.py", ranks=1, flags=["--checkpoint", "saved"]).status == 0
    assert list(tmp_path.rglob("saved")) == [tmp_path / "saved"]


@pytest.mark.soak
def test_a_change_of_directory_within_a_step_is_restored(tmp_path):
    stopped_and_resumed(write(tmp_path, LOOP), env={"STAGES": "2"})
    assert logs_in(tmp_path) == {".": list("012"), "later": list("3456789")}


@pytest.mark.soak
def test_checkpoints_in_the_directory_that_the_program_has_entered_are_found(tmp_path):
    script = write(tmp_path, entering("'case'"))
    assert run(script, ranks=None, checkpoint=tmp_path / "case" / "saved", env=STOPS).status == 75
    assert "goes on at step 6" in run(script, ranks=None, checkpoint="saved").stderr
    assert not (tmp_path / "saved").exists()


def test_arguments_that_lead_into_another_directory_are_another_case(tmp_path):
    script, options = write(tmp_path, entering("sys.argv[1]")), {"ranks": None, "checkpoint": "saved"}
    assert run(script, "a", env=STOPS, **options).status == 75
    refused = run(script, "b", **options)
    assert refused.status == 1 and "working directory a, but this run uses b" in refused.stderr, refused
    assert run(script, "b", resume="changed", **options).status == 0
    assert logs_in(tmp_path)["b"] == list("6789")


STAGED = """
    from pathlib import Path
    data = Path(sys.argv[1].removeprefix("--data="))
    files = sorted(map(str, data.iterdir()))
    weights, array, samples = dict.fromkeys(files, 2), np.array(files), [(file, 0) for file in files]
    total = int((data / "0").read_text())
    for item in tg.steps({items}):
        file = item if isinstance(item, str) else item[1]
        at = files.index(file)
        total += weights[file] * sum(int(Path(path).read_text()) for path in (file, array[at], samples[at][0]))
        stop_at(4, at)
    say(total, len(list(data.iterdir())))
"""


@pytest.mark.soak_except(1)
@pytest.mark.parametrize("items", ["files", "enumerate(files)"])
def test_paths_below_the_temporary_directory_of_a_batch_job_move_to_that_of_the_next(tmp_path, items):
    script = write(tmp_path / "work", STAGED.format(items=items))

    def batch_job(number, env):
        shutil.rmtree(tmp_path / "node", ignore_errors=True)
        data = tmp_path / "node" / str(number) / "data"
        data.mkdir(parents=True)
        for value in range(8):
            (data / str(value)).write_text(str(value))
        env = env | {"SLURM_TMPDIR": str(data.parent)}
        return run(script, f"--data={data}", ranks=None, checkpoint="saved", resume="idempotent", env=env)

    assert batch_job(100, STOPS).status == 75
    second = batch_job(101, {})
    assert second.stdout == f"{2 * 3 * sum(range(8))} 8\n", second
    assert [line for line in second.stderr.splitlines() if "checkpoint" not in line] == [
        "taskgraph: the program goes on at step 5"
    ]
    third = batch_job(102, {})
    assert third.status == 0 and "has finished" in third.stderr, third


@pytest.mark.soak
def test_a_small_open_file_goes_on_in_the_temporary_directory_of_the_next_batch_job(tmp_path):
    source = """
    log = open(os.path.join(os.environ["SLURM_TMPDIR"], "log.txt"), "w")
    for step in tg.steps(10):
        print(step, file=log, flush=True)
        stop_at(5, step)
    """
    script = write(tmp_path / "work", source)
    for directory, env, status in ((tmp_path / "job1", STOPS, 75), (tmp_path / "job2", {}, 0)):
        directory.mkdir()
        assert run(script, ranks=None, checkpoint="saved", env=env | {"SLURM_TMPDIR": str(directory)}).status == status
        (directory / "log.txt").rename(tmp_path / "log.txt")
        directory.rmdir()
    assert logs_in(tmp_path) == {".": list("0123456789")}


@pytest.mark.soak
def test_files_go_back_to_a_checkpoint_that_lies_many_steps_behind_a_change_of_directory(tmp_path):
    source = """
    from taskgraph.loops.outputs import trimming
    trimming.WRITING_S, trimming.SURVEY_S, trimming.WORK_PER_COST = 3.0, 0.5, 0
    os.makedirs("later", exist_ok=True)
    for step in tg.steps(300, checkpoint="saved", checkpoint_every=200):
        if step == 0:
            os.chdir("later")
        with open("log.txt", "a") as log:
            print(step, file=log)
        time.sleep(0.1 if "JOB_STOPS" in os.environ and 200 < step < 280 else 0)  # the journal is trimmed meanwhile
        if step == 280:
            die_once(rank=0)
    """
    script = write(tmp_path, source)
    assert run(script, ranks=None, env=STOPS).status == -signal.SIGKILL
    assert "goes on at step 200" in run(script, ranks=None).stderr
    assert logs_in(tmp_path) == {"later": [str(step) for step in range(300)]}


def test_only_a_directory_of_this_very_job_is_temporary():
    assert temporary_directories({"SLURM_JOB_ID": "7", "TMPDIR": "/tmp", "LOCAL_SCRATCH": "/local/170"}) == {}
    assert temporary_directories({"PBS_JOBID": "7.head", "TMPDIR": "/tmp/pbs.7.head/"}) == {"TMPDIR": "/tmp/pbs.7.head"}


def test_only_whole_directories_at_the_start_of_a_path_move():
    assert with_moves("/t/7:/t/7/a /t/70 /x/t/7", {"/t/7": "/t/8"}) == "/t/8:/t/8/a /t/70 /x/t/7"


@pytest.mark.parametrize("place", ["/abs", "~/saved", "$HOME/saved", "s3://bucket/a", "file:///abs", "$NOT_SET/a"])
def test_only_a_relative_path_depends_on_the_directory_of_the_command(place):
    assert anchored(place, "/command") == place
    assert anchored("saved", "/command") == anchored("file://saved", "/command") == "/command/saved"
