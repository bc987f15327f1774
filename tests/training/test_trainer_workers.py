"""Workers load ahead without changing a bit, and their failures are handled."""

import multiprocessing
import os
import random
import signal
import subprocess
import warnings

import numpy as np
import pytest
import torch
from torch import nn

import taskgraph as tg
from taskgraph.core.system.child_process import is_unharmed_by
from taskgraph.core.system.processes import Process


class Augmented:
    def __init__(self, in_worker=id):
        self.in_worker = in_worker

    def __len__(self):
        return 50

    def __getitem__(self, index):
        if torch.utils.data.get_worker_info():
            self.in_worker(index)
        return torch.rand(3) + index / 50 + random.gauss(0, 1) + np.random.normal()


def loss(model, x):
    return (model(x) - random.gauss(0, 1) - np.random.normal()).square().mean()


def weights(data, workers, **options):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Dropout(), nn.Linear(3, 2))
    options |= {"batch_size": 9, "tasks": 3, "passes": 2, "strict": True, "workers": workers}
    try:
        assert tg.Trainer(model, torch.optim.Adam(model.parameters()), data, loss, **options).start() == 0
    finally:
        assert not multiprocessing.active_children()
    return model[1].weight.tolist()


def test_the_bits_are_the_same_for_any_number_of_workers(tmp_path):
    data = Augmented(lambda index: (tmp_path / str(os.getpid())).touch())
    assert weights(data, 0) == weights(data, 1) == weights(data, 3)
    assert len(list(tmp_path.iterdir())) == 4


def test_a_worker_that_dies_is_replaced(tmp_path, caplog):
    def die_once(index):
        if index == 30 and not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    assert weights(Augmented(die_once), 2) == weights(Augmented(), 0)
    assert "died with status -9; starting a new one" in caplog.text


@pytest.mark.soak
def test_a_sample_that_kills_every_worker_ends_the_job():
    with pytest.raises(tg.TaskgraphError, match="died 3 times"):
        weights(Augmented(lambda index: os._exit(3)), 1)


def test_a_worker_that_raises_gives_its_traceback():
    def read_broken_file(index):
        raise OSError("bad header")

    with pytest.raises(OSError, match=r"(?s)in read_broken_file.*bad header"):
        weights(Augmented(read_broken_file), 1)


def test_data_that_reads_the_declared_state_is_loaded_in_the_rank(caplog):
    def with_curriculum(workers):
        level = {"scale": 1}
        options = {"state": {"level": level}, "after_step": lambda trainer: level.update(scale=trainer.step)}
        return weights(Augmented(), workers, collate=lambda rows: level["scale"] * torch.stack(rows), **options)

    assert with_curriculum(2) == with_curriculum(0)
    assert "workers= has no effect" in caplog.text


def test_a_worker_has_the_filters_of_the_script():
    warnings.simplefilter("error", RuntimeWarning)
    with pytest.raises(RuntimeWarning, match="divide by zero"):
        weights(Augmented(lambda index: 1 / np.float64(0)), 1)


def test_a_worker_can_terminate_its_subprocess(tmp_path):
    def decode(index):
        if index == 30:
            with subprocess.Popen(["sleep", "5"]) as decoder:
                decoder.terminate()
            (tmp_path / "status").write_text(str(decoder.returncode))

    weights(Augmented(decode), 1)
    assert int((tmp_path / "status").read_text()) == -signal.SIGTERM


def test_workers_change_no_bit_in_a_rank_with_threads():
    options = {"threads": 2, "collate": lambda rows: torch.stack(rows) + torch.randn(100_000).sum() / 100}
    assert weights(Augmented(), 0, **options) == weights(Augmented(), 1, **options)


def test_workers_survive_sigterm_and_do_not_make_the_step_suspect(caplog):
    unharmed = tg.scratch([])

    def signal_workers(trainer):
        for worker in multiprocessing.active_children():
            os.kill(worker.pid, signal.SIGTERM)
            unharmed.append(is_unharmed_by(Process.of(worker.pid), signal.SIGTERM))

    weights(Augmented(), 2, after_step=signal_workers)
    assert set(unharmed) == {True}
    assert "died" not in caplog.text
