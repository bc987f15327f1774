"""The values of a loop can be read from its checkpoint by their paths, without the program."""

from __future__ import annotations

import pickle
import subprocess
import sys
from fractions import Fraction

import numpy as np
import pandas as pd
import pytest
import torch
from click.testing import CliRunner
from safetensors import safe_open
from safetensors.torch import load_file

import taskgraph as tg
from taskgraph.cli.checkpoint import checkpoint
from taskgraph.core.checkpoints.file import Reader

HISTORY, FOUND = [], []


class Solver:
    def __init__(self):
        self.u = np.zeros((300, 200), order="F")
        self.inner = self.u[1:-1, ::-2]
        self.itself = self
        self.parts = {"a": (1, 2j), 3: {"x"}, (1, 2): b"raw"}


def network():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(40, 50), torch.nn.BatchNorm1d(50), torch.nn.Linear(50, 1))


def train(comm):
    solver, model, constant = Solver(), network(), np.ones(1 << 18)
    optimizer = torch.optim.Adam(model.parameters())
    half, losses, exact = torch.zeros(3, dtype=torch.bfloat16), [0.5] * 1000, Fraction(0)
    table = pd.DataFrame({"x": [1.0, 2.0], "name": ["a", "b"]})
    for step in comm.steps(4):
        solver.u += np.arange(200) + comm.rank
        optimizer.zero_grad()
        model(torch.randn(8, 40)).square().mean().backward()
        optimizer.step()
        half += 0.5
        exact += Fraction(1, 3)
        table["x"] += constant[0]
        losses.append(float(step))
        HISTORY.append(np.float32(step))
    FOUND.extend([solver, model, optimizer, half, losses, exact, table])  # a result would be stored too


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    url = tmp_path_factory.mktemp("reading")
    tg.run(train, tasks=2, name="train", checkpoint=url, progress="off")
    return url, *FOUND


def test_arrays_views_and_plain_values_are_read_by_their_paths_and_nothing_is_unpickled(finished, monkeypatch):
    url, solver, *_, losses, _, _ = finished
    monkeypatch.setattr(pickle, "Unpickler", None)
    monkeypatch.setattr(pickle, "loads", None)
    found = tg.load_checkpoint(url)
    values = found[0]
    assert (found.step, values._step, found.is_final) == (4, 4, True)
    assert np.array_equal(values["solver.u"], solver.u) and values["solver.u"].flags.f_contiguous
    assert np.array_equal(values["solver.itself.inner"], solver.inner)
    assert np.array_equal(found[1]["solver"]["u"], solver.u + 4)
    assert values["solver.parts"] == solver.parts
    assert values['solver.parts["a"][1]'] == 2j
    assert values["losses"] == losses
    assert values["HISTORY"] == values["global HISTORY"] == [0, 1, 2, 3]
    assert values["table.name"] == ["a", "b"] and list(values["table.x"]) == [5, 6]


def test_what_only_the_program_can_read_and_what_is_not_there_are_named(finished):
    values = tg.load_checkpoint(finished[0])[0]
    with pytest.raises(tg.TaskgraphError, match=r"constant .* it is not stored, because the program recreates it"):
        values["constant"]
    with pytest.raises(KeyError, match=r"solvr: task 0 has only .*half"):
        values["solvr"]
    assert "constant" not in values and "solver.u" in values and "solver" in dict(values)


def test_a_module_and_its_optimizer_load_what_the_checkpoint_has(finished):
    url, _, model, optimizer, half, *_ = finished
    values, fresh = tg.load_checkpoint(url)[0], network()
    other = torch.optim.Adam(fresh.parameters())
    fresh.load_state_dict(values["model"])
    other.load_state_dict(values["optimizer"])
    torch.testing.assert_close(fresh.state_dict(), model.state_dict(), rtol=0, atol=0)
    torch.testing.assert_close(other.state_dict()["state"], optimizer.state_dict()["state"], rtol=0, atol=0)
    assert torch.equal(values["half"], half)


def test_only_what_is_asked_for_is_read_and_no_large_array_is_stored_twice(finished, monkeypatch):
    values, read, block = tg.load_checkpoint(finished[0])[0], [], Reader._block
    monkeypatch.setattr(Reader, "_block", lambda *arguments: read.append(block(*arguments)) or read[-1])
    values["model.0.weight"]
    assert sum(map(len, read)) == 40 * 50 * 4
    (file,) = finished[0].glob("train/*/task-0")
    assert file.read_bytes().count(finished[1].u.tobytes("F")) == 1


def test_a_damaged_block_is_noticed_and_the_others_can_be_read(finished, tmp_path):
    subprocess.run(["cp", "-r", finished[0] / "train", tmp_path], check=True)
    (file,) = tmp_path.glob("train/*/task-0")
    content = bytearray(file.read_bytes())
    content[content.index(finished[1].u[:, 100].tobytes())] ^= 1
    file.write_bytes(content)
    values = tg.load_checkpoint(tmp_path)[0]
    assert values["losses"][-1] == 3
    with pytest.raises(tg.TaskgraphError, match="task 0 is damaged: its content does not match its checksum"):
        values["solver.u"]
    file.write_bytes(b"PK" + bytes(len(content) - 2))
    with pytest.raises(tg.TaskgraphError, match="it is not a checkpoint file"):
        tg.load_checkpoint(tmp_path)[0]


def command(*words):
    return CliRunner().invoke(checkpoint, list(map(str, words)))


def test_show_lists_paths_shapes_and_bytes(finished):
    lines = [line.split() for line in command("show", finished[0]).output.splitlines()]
    assert ["480,000", "solver.u", "array", "float64", "(300,", "200)"] in lines
    assert ["8,000", "model.0.weight", "tensor", "float32", "(50,", "40)"] in lines


def test_export_writes_npz_and_safetensors(finished, tmp_path):
    url, solver, model, *_ = finished
    assert command("export", url, tmp_path / "all.npz").exit_code == 0
    with np.load(tmp_path / "all.npz") as arrays:
        assert np.array_equal(arrays["solver.u"], solver.u)
        assert list(arrays["half"]) == [2, 2, 2]
    assert command("export", url, tmp_path / "model.safetensors", "model").exit_code == 0
    torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), dict(model.state_dict()), rtol=0, atol=0)
    assert "the name must end in .npz or .safetensors" in command("export", url, tmp_path / "a.csv").output
    assert "no value modl" in command("export", url, tmp_path / "a.npz", "modl").output


def test_export_keeps_complex_weights_and_names_what_safetensors_cannot_store(tmp_path):
    class Spectral(tg.Task):
        def init(self, framework):
            self.modes = framework.protect("modes", np.complex64([1j, 2]))
            self.exact = framework.protect("exact", np.complex128([1j, 2]))

        def set_epoch(self, ctx, epoch):
            pass

    job = tg.Job("spectral", 1, epochs=1, checkpoint=tmp_path / "saved")
    job.set_task_builder(lambda task_id: Spectral())
    assert job.start() == 0
    assert "cannot store exact (complex128)" in command("export", tmp_path / "saved", tmp_path / "a.safetensors").output
    with safe_open(tmp_path / "a.safetensors", "pt") as file:
        assert (file.get_tensor("modes").tolist(), file.metadata()) == ([1j, 2], {"format": "pt"})


def test_a_process_without_the_program_reads_it_and_starts_no_mpi(finished, tmp_path):
    reads = "import sys, taskgraph; print(taskgraph.load_checkpoint(sys.argv[1])[0]['solver.u'][0, 2], *sys.modules)"
    done = subprocess.run([sys.executable, "-c", reads, finished[0]], cwd=tmp_path, capture_output=True, text=True)
    value, *modules = done.stdout.split()
    assert value == "8.0"
    assert {"mpi4py.MPI", "torch", __name__}.isdisjoint(modules)
