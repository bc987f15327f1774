"""Reports in Chromium: of simulated records, and of real jobs."""

from __future__ import annotations

import re

import pytest
from click.testing import CliRunner

from taskgraph.cli.main import main
from taskgraph.cli.report.document import render
from tests.helpers.endings import KERNEL_KEEPS_STATUS
from tests.helpers.records import simulated_record
from tests.helpers.reports import NAMES, record_with_names
from tests.helpers.supervised import RING, supervised

UNEVEN = RING.with_name("uneven.py")


@pytest.fixture
def show(visit, tmp_path):
    def show_record(record):
        (tmp_path / "report.html").write_text(render(record), encoding="utf-8")
        return visit(tmp_path / "report.html")

    return show_record


def test_names_stay_text(show):
    page = show(record_with_names())
    assert page.locator("b, img, script").count() == 0
    assert page.locator("#variables code").all_inner_texts() == NAMES
    assert page.locator("#hosts h3").all_inner_texts() == NAMES
    assert page.title().startswith(" ".join(NAMES))
    tooltips = page.locator("#graph svg title").all_text_contents()
    assert sorted(tooltips) == [f"task {task}: rank {task} on host {name}" for task, name in enumerate(NAMES)]


def test_the_page_of_4096_ranks_is_short_and_shows_the_slow_one(show):
    page = show(simulated_record(4096, slow=[3001], failures=3, kind="graph"))
    assert page.inner_text("#stragglers").startswith("Rank 3001 on host node046 keeps the others waiting")
    assert page.locator("#time svg text").get_by_text("rank 3001", exact=True).is_visible()
    assert page.locator("#time td").first.inner_text() == "3001"
    assert page.locator("#hosts h3").first.inner_text() == "node046"
    assert page.evaluate("document.documentElement.scrollHeight") < 4000
    page.click("#time summary")
    assert page.locator("#time tr:has(td):visible").count() == 4096


def test_the_page_fits_a_narrow_window(show):
    page = show(simulated_record(8, ranks_per_host=2, failures=1, kind="graph"))
    page.set_viewport_size({"width": 600, "height": 900})
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")


def test_the_report_of_a_real_job_has_the_curve_of_its_loss(visit, tmp_path):
    record, file = tmp_path / "run.json", tmp_path / "report.html"
    with supervised([], ranks=2, options=["--record", str(record)], program=RING.with_name("logged.py")) as job:
        assert job.finish(120).status == 0
    assert CliRunner().invoke(main, ["report", str(record), "-o", str(file)]).exit_code == 0
    page = visit(file)
    assert "loss 0.0025 in epoch 999" in page.locator("#curves h3").all_inner_texts()
    line = page.locator("#curves g:has(> title:text-is('loss'))")
    assert line.locator("> path").bounding_box()["width"] > 600
    depths = [float(point.get_attribute("y")) for point in line.locator("use").all()]
    assert len(depths) > 64
    assert depths == sorted(set(depths)), "the loss falls"
    assert "allgather x" in page.locator("#graph svg title").all_text_contents()


def report_of_job(tmp_path, *arguments, **options):
    """Run `uneven.py` on two hosts of two ranks, with checkpoints. Return the file of its report."""
    record, file = tmp_path / "run.json", tmp_path / "report.html"
    options |= {"ranks_per_host": 2, "backups": 1, "checkpoint_every": "2s"}
    env = {f"TASKGRAPH_{name.upper()}": str(value) for name, value in options.items()}
    flags = ["--record", str(record), "--checkpoint", str(tmp_path / "checkpoints")]
    with supervised(arguments, ranks=4, options=flags, program=UNEVEN, env=env) as job:
        done = job.finish(240)
    assert done.status == 0, done
    assert CliRunner().invoke(main, ["report", str(record), "-o", str(file)]).exit_code == 0
    return file


@pytest.mark.parametrize("kind", ["steps", "run", "graph"])
def test_the_report_of_a_real_job_has_its_failure_and_names_its_slow_rank(visit, tmp_path, kind):
    page = visit(report_of_job(tmp_path, kind, 400, "--slow", 2, faults="kill rank=1 step=60"))
    assert re.match(r"Rank 2 on host \S+ keeps the others waiting", page.inner_text("#stragglers"))
    marks = [text.split()[0] for text in page.locator("#speed svg title").all_text_contents()]
    assert marks.count("failure") == 1
    assert "checkpoint" in marks
    assert "boundary" in marks or kind == "graph"  # only long ones of a graph are recorded
    assert "SIGKILL" in page.inner_text("#events") or not KERNEL_KEEPS_STATUS
    assert page.locator("#variables code").first.inner_text() == "field"
    for role in ("primary", "backup"):
        assert sorted(page.locator(f"#hosts .{role}").all_inner_texts()) == ["0", "1", "2", "3"]
    assert page.locator("#graph svg title").count() == (4 if kind == "graph" else 0)


@pytest.mark.parametrize("kind", ["steps", "run", "graph"])
def test_the_report_of_a_real_job_with_equal_ranks_names_none(visit, tmp_path, kind):
    page = visit(report_of_job(tmp_path, kind, 160))
    assert page.inner_text("#stragglers").startswith("No rank stands out")
    assert page.locator(".slow").count() == 0
