"""A graph compares its command line with that of the run which wrote its checkpoint."""

from __future__ import annotations

import sys

import pytest

import taskgraph as tg
from tests.helpers.jobs import job_of


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that runs a job as a new process would, and returns the epochs that it has run."""

    def start(command_line, epochs, **options):
        monkeypatch.setattr(sys, "argv", ["driver.py", *command_line.split()])
        ran = tg.scratch([])

        def compose(ctx, epoch):
            ctx.compose(lambda ins, outs: ran.append(epoch))

        assert job_of(compose, epochs=epochs, checkpoint=tmp_path, **options).start() == 0
        return ran

    return start


def test_another_command_line_is_warned_of(start, caplog):
    start("--rate 100", 2)
    assert start("--rate 1", 4) == [2, 3]
    assert "the command line is '--rate 1' and was '--rate 100'" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("before", "now", "is_warned_of"),
    [
        ("--rate 1 --epochs 2", "--rate 1 --epochs 4", False),
        ("--passes=1", "--passes=2", False),
        ("--rate 1 --epochs 2", "--rate 2 --epochs 4", True),
        ("--rate 1", "--rate 3", True),
        ("--epochs 2", "--epochs 4 --fast", True),
    ],
)
def test_the_argument_that_asks_for_more_epochs_is_no_difference(start, caplog, before, now, is_warned_of):
    start(before, 2)
    assert start(now, 4) == [2, 3]
    assert ("the command line is" in caplog.text) == is_warned_of


def test_a_strict_job_refuses_another_command_line_and_keeps_the_checkpoint(start):
    start("--rate 100", 2)
    with pytest.raises(tg.UsageError, match="strict, so it will not resume: the command line is '--rate 1'"):
        start("--rate 1", 4, strict=1)
    assert start("--rate 100", 4, strict=1) == [2, 3]


@pytest.mark.parametrize("options", [{"resume": "changed"}, {"inputs": {"rate": 1}}])
def test_the_user_may_say_that_it_is_the_same_case(start, options):
    start("--verbose", 2, **options)
    assert start("--quiet", 4, strict=1, **options) == [2, 3]


def test_the_temporary_directory_of_another_batch_job_is_no_difference(start, monkeypatch):
    monkeypatch.setenv("SLURM_TMPDIR", "/local/7")
    start("--data=/local/7/images", 2)
    monkeypatch.setenv("SLURM_TMPDIR", "/local/8")
    assert start("--data=/local/8/images", 4, strict=1) == [2, 3]
