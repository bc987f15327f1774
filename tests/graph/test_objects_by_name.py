"""Other programs read the objects in a graph's checkpoint by their names."""

import numpy as np
import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import load_file

import taskgraph as tg
from taskgraph.cli.checkpoint import checkpoint


def network():
    return torch.nn.Sequential(torch.nn.Linear(1024, 1024), torch.nn.LayerNorm(1024))


class Learner(tg.Task):
    def init(self, framework):
        torch.manual_seed(0)
        self.rows = framework.protect("rows", {"seen": np.zeros(1000 + framework.task_id)})
        self.model = framework.protect("model", network(), shared=True)
        self.grid = framework.protect("grid", np.asfortranarray(np.arange(6.0).reshape(2, 3)))
        framework.protect("own", save=lambda: b"bytes", load=lambda data: None)

    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: self.model[0].weight.data.add_(1))

    def exit(self):
        return self.model


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    store = tmp_path_factory.mktemp("saved")
    job = tg.Job("named", 4, epochs=2, checkpoint=store, progress="off")
    job.set_task_builder(lambda task_id: Learner())
    assert job.start() == 0
    return store, job.results[0].state_dict()


def test_a_model_is_loaded_without_the_program_beside_arrays_and_bytes(trained):
    store, weights = trained
    values, model = tg.load_checkpoint(store)[3], network()
    model.load_state_dict(values["model"])
    torch.testing.assert_close(model.state_dict(), weights, rtol=0, atol=0)
    assert (values["grid"].tolist(), values["own"]) == ([[0, 1, 2], [3, 4, 5]], b"bytes")
    assert values["rows"]["seen"].shape == (1003,)


def test_the_command_shows_and_exports_its_tensors(trained, tmp_path):
    store, weights = trained
    assert "model.0.weight" in CliRunner().invoke(checkpoint, ["show", str(store)]).output
    CliRunner().invoke(checkpoint, ["export", str(store), str(tmp_path / "model.safetensors"), "model"])
    torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), dict(weights), rtol=0, atol=0)


def test_a_shared_model_is_written_once_whatever_lies_before_it(trained):
    store, weights = trained
    assert sum(path.stat().st_size for path in store.rglob("*")) < 1.5 * weights["0.weight"].nbytes
