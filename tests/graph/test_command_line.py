"""The command line of a graph counts only through the values that its tasks read."""

from __future__ import annotations

import argparse
import re
import sys

import pytest

import taskgraph as tg
from tests.helpers.jobs import job_of
from tests.helpers.program_runs import end_program


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that runs a job as a new process would, and returns the epochs that it has run."""

    def start(command_line, epochs, **options):
        end_program()
        monkeypatch.setattr(sys, "argv", ["driver.py", *command_line.split()])
        parser, ran = argparse.ArgumentParser(), tg.scratch([])
        for option in "rate", "epochs", "plot", "data":
            parser.add_argument(f"--{option}")
        args = parser.parse_args()

        def compose(ctx, epoch):
            ctx.compose(lambda ins, outs: ran.append(epoch) or (args.rate, args.data))

        assert job_of(compose, epochs=epochs, checkpoint=tmp_path, **options).start() == 0
        return ran

    return start


def test_an_argument_that_the_tasks_read_makes_another_computation_and_the_first_is_kept(start, caplog):
    start("--rate 100", 2)
    assert start("--rate 1", 4) == [0, 1, 2, 3]
    assert re.search(r"'\w+\.job2' starts from the beginning, because args.*\.rate had another value", caplog.text)
    assert start("--rate 100", 4) == [2, 3]


def test_other_arguments_make_no_difference(start, caplog):
    start("--rate 1 --epochs 2", 2)
    assert start("--rate 1 --epochs 4 --plot out.png", 4, strict=1) == [2, 3]
    assert "beginning" not in caplog.text


def test_the_user_may_continue_with_another_argument(start):
    start("--rate 100", 2)
    assert start("--rate 1", 4, resume="changed") == [2, 3]


def test_the_temporary_directory_of_another_batch_job_is_no_difference(start, monkeypatch):
    monkeypatch.setenv("SLURM_TMPDIR", "/local/7")
    start("--data=/local/7/images", 2)
    monkeypatch.setenv("SLURM_TMPDIR", "/local/8")
    assert start("--data=/local/8/images", 4, strict=1) == [2, 3]
