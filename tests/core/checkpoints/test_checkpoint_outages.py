"""A checkpoint that cannot be read is not a checkpoint that is gone: only resume="never" starts afresh over it."""

from __future__ import annotations

import errno
import hashlib
import itertools
import os
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner
from test_checkpoint_single_process import RESULTS, Failed, complete, fail_in, job

import taskgraph as tg
from taskgraph.cli.main import main
from taskgraph.core.checkpoints.single_process import SingleProcessCheckpoints
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.errors import CheckpointDamaged, CheckpointError, CheckpointTooNew, CheckpointUnavailable
from tests.helpers.checkpointed import make
from tests.helpers.fates import LIMIT_S, PROGRAM
from tests.helpers.program_runs import end_program
from tests.helpers.supervised import supervised


@pytest.fixture(scope="module")
def right():
    assert job(None).start() == 0
    return dict(RESULTS)


@pytest.fixture
def break_reads(monkeypatch):
    """Let files whose names begin with a text fail to open: at these of the attempts, counted from 0."""

    def arm(file: str, attempts=range(1 << 30), number=errno.EIO):
        count = itertools.count()

        def failing(path, flags, *more, real=os.open, **options):
            if Path(path).name.startswith(file) and not flags & os.O_WRONLY and next(count) in attempts:
                raise OSError(number, os.strerror(number))
            return real(path, flags, *more, **options)

        monkeypatch.setattr(os, "open", failing)

    return arm


def files(store: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in store.glob("*/*/*")}


def flip(file: Path) -> None:
    data = bytearray(file.read_bytes())
    data[-40] ^= 1
    file.write_bytes(data)


def of_format_99(file: Path) -> None:
    body = b'{"format":99}'
    file.write_bytes(body + b"\n" + hashlib.blake2b(body, digest_size=16).hexdigest().encode() + b"\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "attempts"), [("manifest", [0, 1]), ("task-1", [0, 1]), ("task-1", [1]), ("live.", [0])], ids=str
)
def test_an_error_that_passes_costs_nothing(tmp_path, right, break_reads, capfd, caplog, file, attempts):
    """The first read of a task's file verifies it, and the second restores the task."""
    newest = fail_in(tmp_path, 14)
    break_reads(file, attempts)
    assert job(tmp_path).start() == 0
    assert "Input/output error; trying again for 60 s" in caplog.text
    assert f"goes on at epoch {newest}," in capfd.readouterr().err
    assert right == RESULTS


@pytest.mark.parametrize("file", ["manifest", "task-1"])
def test_an_error_that_stays_ends_the_job_and_touches_nothing(tmp_path, break_reads, file):
    fail_in(tmp_path, 14)
    before = files(tmp_path)
    break_reads(file)
    with pytest.raises(CheckpointUnavailable, match="Input/output error.*checkpoint_timeout_s="):
        job(tmp_path, checkpoint_every=1, checkpoint_timeout_s=0.1).start()
    assert files(tmp_path) == before
    done = CliRunner().invoke(main, ["checkpoint", "verify", str(tmp_path)])
    assert (done.exit_code, "cannot be read: " in done.output, "damaged" in done.output) == (1, True, False)


def test_nobody_waits_for_a_permission(tmp_path, break_reads, caplog):
    fail_in(tmp_path, 14)
    break_reads("task-1", number=errno.EACCES)
    with pytest.raises(CheckpointError, match="Permission denied$"):
        job(tmp_path).start()
    assert "trying again" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "harm", "error"),
    [
        ("task-1", flip, CheckpointDamaged),
        ("task-1", Path.unlink, CheckpointDamaged),
        ("manifest", flip, CheckpointDamaged),
        ("manifest", of_format_99, CheckpointTooNew),
    ],
)
def test_only_never_starts_afresh_if_no_checkpoint_can_be_used(tmp_path, right, file, harm, error):
    fail_in(tmp_path, 14)
    for path in tmp_path.glob(f"*/*/{file}"):
        harm(path)
    before = files(tmp_path)
    for resume in ("auto", "require"):
        with pytest.raises(error, match="resume='never'"):
            job(tmp_path, checkpoint_every=1, resume=resume).start()
    with pytest.raises(error):
        tg.load_checkpoint(tmp_path)[1]
    assert files(tmp_path) == before
    for resume in ("never", "auto"):
        assert job(tmp_path, resume=resume).start() == 0
        assert right == RESULTS


def test_an_older_checkpoint_does_not_stand_in_for_one_of_an_unknown_format(tmp_path):
    newest = fail_in(tmp_path, 27)
    of_format_99(*tmp_path.glob(f"*/{newest}.*/manifest"))
    with pytest.raises(CheckpointTooNew, match="it has format 99, and this version reads formats 1 to 3"):
        job(tmp_path).start()


def test_checkpoints_without_a_manifest_and_damaged_ones_of_a_finished_job_do_not_count(tmp_path, right):
    fail_in(tmp_path, 14)
    for harm in (Path.unlink, flip):
        for path in tmp_path.glob("*/*/manifest"):
            harm(path)
        assert job(tmp_path).start() == 0
        assert right == RESULTS


def test_a_damaged_checkpoint_is_not_kept_in_place_of_a_good_one(tmp_path, monkeypatch):
    monkeypatch.setattr(SingleProcessCheckpoints, "save_before_error", lambda self: None)  # its epoch depends on timing
    newest = fail_in(tmp_path, 27)
    good = complete(tmp_path)[-2]
    flip(*tmp_path.glob(f"*/{newest}.*/task-1"))
    with pytest.raises(Failed):
        job(tmp_path, 28, checkpoint_every=27).start()
    assert complete(tmp_path) == [good, 27]


def test_load_checkpoint_tries_again_and_says_when_it_returns_an_older_state(tmp_path, break_reads, caplog):
    newest = fail_in(tmp_path, 27)
    break_reads("manifest", [0])
    break_reads("task-0", [0])
    assert tg.load_checkpoint(tmp_path)[0]["log"].split()[-1] == str(newest - 1).encode()
    flip(*tmp_path.glob(f"*/{newest}.*/manifest"))
    assert tg.load_checkpoint(tmp_path).epoch < newest
    assert f"checkpoint {newest}." in caplog.text


def size(comm):
    for _ in comm.steps(2):
        pass
    return comm.size


@pytest.mark.slow
def test_a_loop_program_takes_its_number_of_tasks_from_a_store_that_fails_at_first(tmp_path, break_reads):
    options = {"name": "size", "checkpoint": tmp_path, "progress": "off"}
    assert tg.run(size, tasks=3, **options) == 3
    end_program()
    break_reads("manifest", [0])
    assert tg.run(size, **options) == 3


def test_all_ranks_end_and_are_not_launched_again_if_the_files_of_one_are_damaged(tmp_path):
    env = {"JOB": f"outage-{os.getpid()}", "TASKGRAPH_CHECKPOINT": str(tmp_path)}
    make(CheckpointStore(str(tmp_path), env["JOB"]), [{"state": np.zeros(9)}] * 4)
    for path in tmp_path.glob("*/*/task-1"):
        flip(path)
    before = files(tmp_path)
    with supervised([40, 0.01], ranks=2, program=PROGRAM, env=env) as running:
        done = running.finish(LIMIT_S)
    assert (done.status, "epoch" in done.stdout) == (1, False), done
    assert "none of its checkpoints can be used" in done.stderr, done
    assert "launching it again" not in done.stderr, done
    assert files(tmp_path) == before
