"""``status`` and ``top`` on records in files: what they show, and how they find the job."""

import json
import os
import time
from dataclasses import replace

import pytest
from click.testing import CliRunner
from rich.console import Console

from taskgraph.cli.jobs import Found
from taskgraph.cli.main import main
from taskgraph.cli.view import overview
from taskgraph.core.record.format import encode
from taskgraph.core.record.model import TaskTime
from taskgraph.core.watch.record_place import RecordPlace
from tests.helpers.records import simulated_record


@pytest.fixture(autouse=True)
def no_live_jobs(tmp_path_factory, monkeypatch):
    monkeypatch.setenv("TASKGRAPH_DIRECTORY", str(tmp_path_factory.mktemp("shm")))
    monkeypatch.setattr("taskgraph.cli.jobs.PATIENCE_S", 0.0)


def command(*words, **env):
    return CliRunner().invoke(main, list(map(str, words)), env=env, catch_exceptions=False)


def stored(directory, record=None, **changes):
    record = replace(record or simulated_record(seconds=60), **changes)
    place = RecordPlace.of_job(str(directory), record.name)
    place.make()
    place.write(encode(record))
    return directory


@pytest.mark.slow
def test_4096_ranks_fit_on_a_screen_with_the_slow_host_and_rank_first(tmp_path):
    record = simulated_record(4096, slow=[7, *range(128, 192)], failures=2)
    lines = command("top", stored(tmp_path, record)).stdout.splitlines()
    assert len(lines) <= 48 and max(map(len, lines)) <= 160
    assert any("host node002 and rank 7 keep the others waiting" in line for line in lines)
    assert next(line for line in lines if line.startswith("node")).startswith("node002")
    assert (
        sum("node001" in line for line in command("top", "--all", "--host", "node001", tmp_path).stdout.split("\n"))
        == 64
    )


@pytest.mark.parametrize("ranks", [4, 16, 4096])
@pytest.mark.parametrize(("width", "height"), [(80, 24), (132, 50)])
def test_the_view_fits_on_its_terminal(ranks, width, height):
    job = Found(RecordPlace("."), simulated_record(ranks, slow=[2], failures=1, seconds=60))
    assert len(Console(width=width).render_lines(overview(job, height, width=width))) <= height


def test_texts_of_the_program_stay_text(tmp_path):
    record = simulated_record(seconds=60)
    ranks = [replace(one, host="[red]h\x1b[2J", line=":smile:\x07") for one in record.ranks]
    shown = command("top", stored(tmp_path, record, command="[/bold]\x1b]0;x\x07", ranks=tuple(ranks))).stdout
    assert "[red]h\\x1b[2J" in shown and ":smile:\\x07" in shown and "[/bold]" in shown
    assert "\x1b" not in shown and "\x07" not in shown


def test_a_job_that_has_told_nothing_for_long_is_silent_and_has_no_speed(tmp_path):
    (job,) = json.loads(command("status", "--json", stored(tmp_path, written_at=time.time() - 7200)).stdout)
    assert (job["state"], job["speed"], job["left_s"]) == ("silent", None, None)
    assert "silent for 2 h 00 min" in command("status", tmp_path).stdout


def test_a_job_is_found_by_its_place_its_directory_its_file_or_the_environment(tmp_path):
    stored(tmp_path)
    for words in [tmp_path], [f"file://{tmp_path}/"], [tmp_path / "heat"], [tmp_path / "heat" / "record.json"]:
        assert command("top", *words).stdout.startswith("heat")
    assert command("top", "heat", TASKGRAPH_CHECKPOINT=str(tmp_path)).stdout.startswith("heat")
    assert os.listdir(tmp_path / "heat") == ["record.json"]


def test_a_job_is_found_by_its_script(tmp_path):
    stored(tmp_path, command="src/solve.py --fast")
    assert command("top", "./solve.py", TASKGRAPH_CHECKPOINT=str(tmp_path)).stdout.startswith("heat")


def test_among_several_jobs_the_one_that_runs_is_meant_or_the_user_has_to_choose(tmp_path):
    stored(stored(tmp_path), name="old", state="finished")
    assert command("top", tmp_path).stdout.startswith("heat")
    refused = command("top", stored(tmp_path, name="other"))
    assert refused.exit_code == 1 and f"specify one: {tmp_path}/heat, {tmp_path}/other" in refused.output


@pytest.mark.parametrize("verb", ["status", "top", "save", "stop", "stacks"])
def test_what_is_no_job_is_refused_with_the_way_out(verb, tmp_path):
    (tmp_path / "notes.json").write_text("{}")
    assert "checkpoint location" in command(verb).output
    assert "'haet' is neither one of your jobs" in command(verb, "haet").output
    assert "notes.json is not the record" in command(verb, tmp_path / "notes.json").output


def test_a_job_that_does_not_answer_gets_no_command_that_its_next_run_would_find(tmp_path):
    refused = command("stop", "--timeout", "1", stored(tmp_path))
    assert refused.exit_code == 1 and "is not responding" in refused.output
    assert os.listdir(tmp_path / "heat") == ["record.json"]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_neither_the_record_nor_the_requests_of_another_user_count(tmp_path):
    place = RecordPlace.of_job(str(stored(tmp_path)), "heat")
    place.ask("run", b"stop")
    assert {path.stat().st_mode & 0o077 for path in tmp_path.rglob("*")} == {0}
    for path in (tmp_path / "heat").iterdir():
        os.chown(path, 12345, 12345)
    assert "is neither one of your jobs" in command("status", tmp_path).output
    assert not list(place.take_requests("run"))


def test_a_request_reaches_only_its_run_and_only_once(tmp_path):
    place = RecordPlace(tmp_path)
    number = place.ask("run1", b"save")
    assert [list(place.take_requests(run)) for run in ("run2", "run1", "run1")] == [[], [(number, b"save")], []]


def with_task_times():
    times = tuple(TaskTime(task, task // 20, (80 - task) / 1000) for task in range(80))
    return replace(simulated_record(4, tasks_per_rank=20, seconds=60, kind="graph"), task_times=times)


@pytest.mark.parametrize(("width", "height"), [(80, 24), (132, 50)])
def test_the_slowest_tasks_fill_the_lines_that_are_left(width, height):
    lines = Console(width=width).render_lines(overview(Found(RecordPlace("."), with_task_times()), height, width=width))
    words = ["".join(segment.text for segment in line).split() for line in lines]
    assert height - 3 <= len(lines) <= height
    assert ["0", "0", "80", "ms"] in [some[:4] for some in words]
    assert " ".join(words[-1]) == "the slowest of 80 tasks"


def test_all_task_times_are_shown_on_request(tmp_path):
    stored(tmp_path, with_task_times())
    assert command("top", "--all", tmp_path).stdout.splitlines()[-1].split()[:4] == ["79", "3", "1", "ms"]
    times = json.loads(command("top", "--json", tmp_path).stdout)["task_times"]
    assert times[1] == {"task": 1, "rank": 0, "seconds": 0.079}
