"""Checkpoints of a job in one process, killed at any epoch and started again."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import fsspec
import numpy as np
import pytest

import taskgraph as tg
from taskgraph.config import Config
from taskgraph.core.checkpoints.single_process import SingleProcessCheckpoints
from taskgraph.core.checkpoints.store import CheckpointStore
from tests.helpers.program_runs import end_program

EPOCHS = 30


class Failed(Exception):
    pass


class Node(tg.Task):
    """Adds up what its neighbour has, and keeps a log besides; fails in an epoch if it is to."""

    def __init__(self, fails_in: list[int]) -> None:
        self.fails_in = fails_in

    def init(self, framework):
        self.id = framework.task_id
        self.sum = framework.protect("sum", np.full((2, 3), 1.0 + self.id, order="F"))
        self.log: list[str] = []
        framework.protect("log", save=lambda: " ".join(self.log).encode(), load=self.load)

    def load(self, data):
        self.log = data.decode().split()

    def set_epoch(self, ctx, epoch):
        if epoch in self.fails_in and self.id == 1:
            raise Failed
        self.epoch = epoch
        self.noise = ctx.rng.random()
        ctx.compose(self.give, outs=ctx.outbound(1 - self.id, "x"))
        ctx.compose(self.take, ins=ctx.inbound(1 - self.id, "x"))

    def give(self, ins, outs):
        time.sleep(0.003 if self.fails_in else 0)  # so that checkpoints are written meanwhile
        outs[0].put(self.sum)

    def take(self, ins, outs):
        self.sum[:] = self.sum * 0.5 + ins[0].get() + self.noise
        self.log.append(str(self.epoch))
        for observe in OBSERVERS:
            observe(self)

    def committed(self, epoch):
        COMMITTED.append((self.id, epoch))

    def exit(self):
        RESULTS[self.id] = (self.sum.tolist(), list(self.log))


RESULTS: dict[int, object] = {}
OBSERVERS = tg.scratch([])
COMMITTED: list[tuple[int, int]] = tg.scratch([])


def job(url, fails_in=None, epochs=EPOCHS, **options) -> tg.Job:
    RESULTS.clear()
    made = tg.Job("alone", 2, epochs=epochs, checkpoint=None if url is None else str(url), progress="off", **options)
    fault = tg.scratch([] if fails_in is None else [fails_in])  # it is no part of the computation
    made.set_task_builder(lambda task: Node(fault))
    return made


@pytest.fixture(params=["file", "memory"])
def url(request, tmp_path):
    if request.param == "file":
        yield tmp_path / "store"
    else:
        yield f"memory://{tmp_path.name}"
        fsspec.filesystem("memory").rm(f"/{tmp_path.name}", recursive=True)


@pytest.fixture(scope="module")
def right():
    assert job(None).start() == 0
    return dict(RESULTS)


def complete(url) -> list[int]:
    store = CheckpointStore(str(url), "alone")
    return sorted(name.boundary for name in store.names() if store.manifest(name) is not None)


def fail_in(url, epoch: int) -> int:
    """Run the job until it fails; return the newest complete checkpoint."""
    with pytest.raises(Failed):
        job(url, epoch, checkpoint_every=4).start()
    end_program()
    return complete(url)[-1]


@pytest.fixture(autouse=True)
def crashes(monkeypatch):
    """Let `Failed` stand for a crash, after which a job writes nothing."""
    monkeypatch.setattr(SingleProcessCheckpoints, "save_before_error", lambda self: None)


def test_an_error_saves_the_recent_copy_of_the_state(tmp_path, right, monkeypatch):
    monkeypatch.undo()
    monkeypatch.setattr("taskgraph.core.protocol.pacing.WORK_PER_COST", 0)
    with pytest.raises(Failed):
        job(tmp_path, 14).start()
    assert complete(tmp_path) == [14]
    assert job(tmp_path).start() == 0
    assert right == RESULTS


def test_a_job_that_failed_goes_on_from_the_newest_checkpoint_to_the_same_result(url, right, capfd):
    newest = fail_in(url, 14)
    assert newest in (4, 8, 12)
    COMMITTED.clear()
    assert job(url, checkpoint_every=4).start() == 0
    assert f"taskgraph: the job goes on at epoch {newest}, from checkpoint {newest}." in capfd.readouterr().err
    assert right == RESULTS
    for task in range(2):
        epochs = [epoch for of_task, epoch in COMMITTED if of_task == task]
        assert epochs == list(range(epochs[0], EPOCHS))
        assert epochs[0] <= newest
    assert job(url, checkpoint_every=4).start() == 0  # it has finished, so this one begins afresh
    assert right == RESULTS
    assert "goes on" not in capfd.readouterr().err


def test_after_two_failures_the_last_run_counts_and_never_begins_afresh(url, right, capfd):
    first = fail_in(url, 14)
    second = fail_in(url, 27)
    assert second > first
    capfd.readouterr()
    assert job(url, resume="never").start() == 0
    assert "goes on" not in capfd.readouterr().err
    assert right == RESULTS


def test_a_damaged_checkpoint_is_passed_over(tmp_path, right, capfd):
    newest = fail_in(tmp_path, 27)
    before = complete(tmp_path)[-2]
    (file,) = Path(tmp_path, "alone").glob(f"{newest}.*/task-1")
    file.write_bytes(file.read_bytes()[:-1])
    assert job(tmp_path, checkpoint_every=4).start() == 0
    assert f"the job goes on at epoch {before}," in capfd.readouterr().err
    assert right == RESULTS


def test_a_program_with_other_tasks_or_other_state_is_refused(tmp_path):
    fail_in(tmp_path, 14)
    other = tg.Job("alone", 3, epochs=EPOCHS, checkpoint=str(tmp_path))
    other.set_task_builder(lambda task: Node([]))
    with pytest.raises(tg.UsageError, match=r"num_tasks is 3 and was 2"):
        other.start()
    with pytest.raises(tg.UsageError, match="resume='require', but"):
        job(tmp_path / "empty", resume="require").start()


def test_a_store_that_cannot_be_read_at_the_start_is_refused_and_later_a_warning(tmp_path, right, caplog):
    (tmp_path / "file").touch()
    with pytest.raises(tg.TaskgraphError, match="cannot list"):
        job(tmp_path / "file" / "store").start()
    assert job(tmp_path / "file" / "store", checkpoint_every=4, resume="never").start() == 0
    assert "NO CHECKPOINT of snapshot 4" in caplog.text
    assert right == RESULTS


def test_what_a_clock_says_does_not_count(tmp_path, right, monkeypatch, capfd):
    """The second run begins afresh while the clock is an hour behind; the third goes on from it, not from the first."""
    fail_in(tmp_path, 27)
    now = time.time
    monkeypatch.setattr(time, "time", lambda: now() - 3600)
    with pytest.raises(Failed):
        job(tmp_path, 14, checkpoint_every=4, resume="never").start()
    end_program()
    capfd.readouterr()
    assert job(tmp_path, checkpoint_every=4).start() == 0
    assert re.search(r"the job goes on at epoch (4|8|12),", capfd.readouterr().err)
    assert right == RESULTS


# ---- one job, and what it was given ----


def test_other_inputs_are_an_error_that_names_them(tmp_path, right):
    deck = {"viscosity": 0.1, "mesh": np.arange(6), "solver": {"steps": 3}}
    with pytest.raises(Failed):
        job(tmp_path, 14, checkpoint_every=4, inputs=deck).start()
    end_program()
    for other, said in (
        ({"viscosity": 0.2}, r"inputs\['viscosity'\] is 0.2 and was 0.1\."),
        ({"mesh": np.arange(1, 7)}, r"inputs\['mesh'\] is int64 \(6,\) #\w+ and was int64"),
        ({"solver": {"steps": 4}}, r"inputs\['solver'\]\['steps'\] is 4 and was 3"),
        ({"more": None}, r"inputs\['more'\] is None and was not given"),
    ):
        with pytest.raises(tg.UsageError, match=said):
            job(tmp_path, inputs=deck | other).start()
    with pytest.raises(tg.UsageError, match="seed is 1 and was 0"):
        job(tmp_path, inputs=deck, seed=1).start()
    assert job(tmp_path, inputs=dict(reversed(deck.items()))).start() == 0
    assert right == RESULTS


def test_a_job_that_is_to_end_before_the_checkpoint_is_refused(tmp_path):
    newest = fail_in(tmp_path, 27)
    with pytest.raises(tg.UsageError, match="epochs is 3, but the job has already finished"):
        job(tmp_path, epochs=3).start()
    assert complete(tmp_path)[-1] == newest


def test_require_fails_without_a_checkpoint(tmp_path):
    with pytest.raises(tg.UsageError, match="has no complete checkpoint of job 'alone'"):
        job(tmp_path, resume="require").start()


# ---- the end ----


@pytest.mark.slow
def test_a_job_that_has_finished_goes_on_where_it_is_to_have_more_epochs(url, right, capfd):
    assert job(url, epochs=10).start() == 0
    assert job(url).start() == 0
    assert re.search(r"goes on at epoch 10, from checkpoint 10\.\w+\.0 at \S+, the final state", capfd.readouterr().err)
    assert right == RESULTS
    for options in ({}, {"epochs": 10}, {"epochs": EPOCHS + 1, "inputs": 3}):
        assert job(url, **options).start() == 0
        assert "goes on" not in capfd.readouterr().err


def test_the_final_state_can_be_loaded_by_task_and_name(url, right):
    assert job(url).start() == 0
    final = tg.load_checkpoint(url)
    assert (final.job, final.epoch, final.is_final, list(final)) == ("alone", EPOCHS, True, [0, 1])
    for task, (total, log) in right.items():
        state = final[task]
        assert state["sum"].tolist() == total
        assert state["sum"].flags.f_contiguous and state["sum"].flags.writeable
        assert state["log"] == " ".join(log).encode()
    with pytest.raises(KeyError):
        final[2]


def test_an_unfinished_job_is_loaded_from_its_newest_checkpoint(tmp_path):
    with pytest.raises(Failed):
        job(tmp_path, 14, checkpoint_every=4, snapshots="disk").start()
    assert complete(tmp_path) == [8, 12]
    loaded = tg.load_checkpoint(tmp_path)
    assert (loaded.epoch, loaded[0]["log"].split()[-1]) == (12, b"11")


def test_a_job_that_a_task_has_ended_keeps_its_final_state_and_begins_afresh(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(Node, "committed", lambda self, epoch: None)
    compose = Node.set_epoch
    monkeypatch.setattr(Node, "set_epoch", lambda self, ctx, at: (at == 6 and ctx.shutdown(0), compose(self, ctx, at)))
    assert job(tmp_path).start() == 0
    assert tg.load_checkpoint(tmp_path, job="alone").epoch == 7
    assert job(tmp_path, epochs=EPOCHS + 1).start() == 0
    assert "goes on" not in capfd.readouterr().err


def test_a_process_that_is_killed_leaves_what_the_next_goes_on_from(tmp_path):
    program = f"""
import os, sys, time
sys.path.insert(0, {str(Path(__file__).parents[3])!r})
import tests.core.checkpoints.test_checkpoint_single_process as t
t.Node.give = lambda self, ins, outs, give=t.Node.give: (time.sleep(0.01), give(self, ins, outs))
dies = t.tg.scratch([22] * (sys.argv[1] == "die"))
t.Node.take = lambda self, ins, outs, take=t.Node.take: os._exit(9) if self.epoch in dies else take(self, ins, outs)
t.job({str(tmp_path)!r}, checkpoint_every=2).start()
print(t.RESULTS)
"""
    died = subprocess.run([sys.executable, "-c", program, "die"], timeout=60, check=False)
    assert died.returncode == 9
    done = subprocess.run(
        [sys.executable, "-c", program, "live"], timeout=60, check=True, capture_output=True, text=True
    )
    assert re.search(r"goes on at epoch (1[0-9]|2[02]),", done.stderr)
    assert job(None).start() == 0
    assert done.stdout == f"{RESULTS}\n"


@pytest.mark.soak
@pytest.mark.parametrize("every", ["auto", 1, 100])
def test_a_signal_ends_the_job_after_its_epoch_with_a_checkpoint(tmp_path, right, every, capfd):
    program = f"""
import os, signal, sys
sys.path.insert(0, {str(Path(__file__).parents[3])!r})
import tests.core.checkpoints.test_checkpoint_single_process as t
def take(self, ins, outs, take=t.Node.take):
    if self.epoch == 14 and self.id == 1:
        os.kill(os.getpid(), signal.SIGUSR1)
    take(self, ins, outs)
t.Node.take = take
sys.exit(t.job({str(tmp_path)!r}, checkpoint_every={every!r}).start())
"""
    stopped = subprocess.run([sys.executable, "-c", program], timeout=60, capture_output=True, text=True)
    assert stopped.returncode == 75, stopped
    assert re.search(
        r"asked to stop the job: it received SIGUSR1; the checkpoint is complete; run.* at epoch 15 ", stopped.stderr
    ), stopped
    assert job(tmp_path).start() == 0
    assert "the job goes on at epoch 15," in capfd.readouterr().err
    assert right == RESULTS


def test_a_signal_does_not_end_a_job_whose_checkpoint_cannot_be_written(tmp_path, right, monkeypatch, caplog):
    monkeypatch.setattr(Node, "committed", lambda self, epoch: epoch == 3 and os.kill(os.getpid(), signal.SIGTERM))
    (tmp_path / "file").touch()
    assert job(tmp_path / "file" / "store", resume="never").start() == 0
    assert "NO CHECKPOINT of snapshot" in caplog.text
    assert right == RESULTS


def test_a_second_signal_ends_it(tmp_path, monkeypatch, capfd):
    monkeypatch.setattr(Node, "committed", lambda self, epoch: epoch in (3, 9) and os.kill(os.getpid(), signal.SIGTERM))
    (tmp_path / "file").touch()
    assert job(tmp_path / "file" / "store", resume="never").start() == 1
    assert "its last state could not be written, and the next run starts" in capfd.readouterr().err


@pytest.mark.usefixtures("as_in_a_notebook")
def test_in_a_notebook_a_cell_that_has_failed_resumes(tmp_path, right, capfd):
    with pytest.raises(Failed):
        job(tmp_path, fails_in=14, checkpoint_every=4).start()
    assert job(tmp_path, fails_in=None).start() == 0
    assert "the job goes on at epoch" in capfd.readouterr().err
    assert right == RESULTS


def test_with_snapshots_on_disk_max_lost_s_makes_a_checkpoint_due(tmp_path):
    now = [0.0]
    config = Config(name="due", num_tasks=1, checkpoint=str(tmp_path), snapshots="disk", max_lost_s=2)
    catalog = SimpleNamespace(store=CheckpointStore(str(tmp_path), "due"))
    checkpoints = SingleProcessCheckpoints(config, "0" * 16, catalog, 0, clock=lambda: now[0])
    due = []
    for now[0] in (1.0, 2.0):
        due.append(checkpoints._is_due(1))
    assert due == [False, True]


def test_the_final_state_on_disk_waits_for_the_thread_of_the_last_checkpoint(tmp_path, monkeypatch, caplog):
    class Idle(tg.Task):
        def set_epoch(self, ctx, epoch):
            ctx.compose(lambda ins, outs: None)

    def lingering(write):
        return lambda *arguments: (write(*arguments), time.sleep(0.1))

    monkeypatch.setattr(SingleProcessCheckpoints, "_write", lingering(SingleProcessCheckpoints._write))
    job = tg.Job("slow", 1, epochs=2, checkpoint=str(tmp_path), checkpoint_every=1, snapshots="disk", progress="off")
    job.set_task_builder(lambda task_id: Idle())
    assert job.start() == 0
    assert "NOT SAVED" not in caplog.text and tg.load_checkpoint(str(tmp_path)).epoch == 2
