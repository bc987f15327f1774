"""``taskgraph report``."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
from click.testing import CliRunner

from taskgraph.cli.main import main
from taskgraph.core.record.format import encode
from tests.helpers.records import simulated_record


@pytest.fixture(autouse=True)
def _in_an_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def report(*options, name="heat"):
    Path("run.json").write_bytes(
        encode(replace(simulated_record(seconds=1, state="finished"), name=name, history=(), ranks=()))
    )
    return CliRunner().invoke(main, ["report", "run.json", *options])


@pytest.mark.parametrize(("name", "file"), [("heat", "heat.html"), ("../a b", "_a_b.html"), ("", "report.html")])
def test_the_file_is_named_after_the_job_and_stays_in_this_directory(name, file):
    assert report(name=name).output == f"wrote {file}\n"
    assert Path(file).read_text(encoding="utf-8").lstrip().startswith("<!DOCTYPE html>")


def test_the_page_may_go_to_another_file_or_the_standard_output():
    report("-o", "other.html")
    assert report("-o", "-").stdout_bytes == Path("other.html").read_bytes()
    assert not Path("heat.html").exists()


def test_the_page_does_not_replace_a_record():
    Path("kept").write_text("{}")
    for name in ("run.json", "kept"):
        assert "the report is HTML, so use a file name such as" in report("-o", name).output
        assert Path(name).read_bytes().startswith(b"{")


def test_a_file_that_cannot_be_written_is_named():
    done = report("-o", "no/such.html")
    assert done.exit_code == 1
    assert "no/such.html cannot be written: No such file or directory" in done.output


def test_a_file_that_is_no_record_is_named():
    Path("other.json").write_text("[]")
    done = CliRunner().invoke(main, ["report", "other.json"])
    assert done.exit_code == 1
    assert "other.json is not the record" in done.output


def test_a_missing_library_is_named_with_its_remedy(monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    done = report()
    assert done.exit_code == 1
    assert done.output.endswith("pip install matplotlib\n")


def test_the_other_commands_do_not_load_the_libraries_of_the_report():
    code = "import sys, taskgraph.cli.main; print({'jinja2', 'matplotlib', 'networkx', 'scipy'} & set(sys.modules))"
    assert subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60).stdout == "set()\n"


@pytest.mark.soak
def test_the_report_of_a_real_job_has_the_names_of_its_program_as_text(mpirun):
    program = """
        import time, numpy as np, taskgraph as tg
        class Node(tg.Task):
            def init(self, framework):
                self.state = framework.protect("<b>größe $x$", np.zeros(1000))
            def set_epoch(self, ctx, epoch):
                ctx.compose(lambda ins, outs: time.sleep(0.01))
        job = tg.Job("real", num_tasks=2, epochs=30, record="run.json")
        job.set_task_builder(lambda task_id: Node())
        raise SystemExit(job.start())
    """
    assert mpirun.run(program, ranks=2, cwd=Path.cwd()).status == 0
    assert CliRunner().invoke(main, ["report", "run.json"]).output == "wrote real.html\n"
    page = Path("real.html").read_text(encoding="utf-8")
    assert "30 epochs" in page
    assert "<code>&lt;b&gt;größe $x$</code>" in page
