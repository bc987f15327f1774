"""A ready-made graph counts its own units instead of epochs."""

import io
from pathlib import Path

import pytest

from taskgraph.core.protocol.pulse import OwnProgress
from taskgraph.core.watch.console.progress import Progress
from tests.helpers.supervised import LIMIT_S, supervised

PROGRAM = Path(__file__).parents[2] / "programs" / "own_progress.py"


@pytest.mark.parametrize(
    ("own", "line"),
    [
        (OwnProgress("step", 120, 500, "pass 2 of 5"), "job: step 120 of 500, pass 2 of 5, 12"),
        (OwnProgress("call", 37), "job: 37 calls, 3.7"),
    ],
)
def test_the_line_has_the_count_and_the_speed_in_its_units(own, line):
    stream = io.StringIO()
    progress = Progress("lines", name="job", stream=stream, clock=iter([0.0, 0.0, 10.0]).__next__)
    progress.update_own(OwnProgress(own.unit, 0))
    progress.update_own(own)
    assert line in stream.getvalue()
    assert f"{own.unit}s/s" in stream.getvalue()


@pytest.mark.soak
def test_a_job_whose_count_stands_still_has_hung_although_its_epochs_go_on(tmp_path):
    with supervised([tmp_path / "launched"], ranks=2, program=PROGRAM, options=["--hang-timeout", "3s"]) as job:
        done = job.finish(LIMIT_S)
    assert done.status == 0, done
    assert " s after 37 calls, 2 running" in done.stderr, done
    assert "calls/s" in done.stderr, done
