"""FSDP2 and `DTensor`: each rank saves its shards, and a reader gets the whole."""

from __future__ import annotations

import json
import subprocess
import sys
from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import taskgraph as tg
from taskgraph.core.checkpoints.values import numbers_in, ranges_of
from tests.devices.build import IS_REAL
from tests.helpers.scripts import survives

SHARDS = """
    import json, torch, torch.distributed as dist
    from torch import nn
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    device = os.environ.get("DEVICE", "cpu")
    mesh = dist.init_device_mesh(device, SHAPE, mesh_dim_names=("data", "model"))
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(7, 512), nn.Tanh(), nn.Linear(512, 5), nn.Linear(5, 1))
    if SPLITS_LAYERS:
        parallelize_module(model, mesh["model"], {"0": ColwiseParallel(), "2": RowwiseParallel()})
        mesh = mesh["data"]
    fully_shard(model[0], mesh=mesh)
    fully_shard(model, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), foreach=False)
    torch.manual_seed(mesh.get_rank() if not SPLITS_LAYERS else mesh.get_local_rank())
    for step in tg.steps(8):
        model.set_requires_gradient_sync(step != 4)
        model(torch.randn(4, 7, device=device)).square().mean().backward()
        if step != 4:
            optimizer.step()
            optimizer.zero_grad()
        if step == 3:
            with torch.no_grad():  # the root keeps whole parameters after this
                model(torch.ones(1, 7, device=device))
        if step == 5:
            die_once()
    whole = {name: one.full_tensor().tolist() for name, one in model.state_dict().items()}
    say(json.dumps([whole, optimizer.state[model[0].weight]["exp_avg"].full_tensor().tolist()]))
    dist.destroy_process_group()
"""


@pytest.mark.parametrize(
    ("gradient", "reduces", "is_hidden"), [(None, True, False), (1.0, True, True), (None, False, True)]
)
def test_an_fsdp_with_other_private_names_is_not_saved_while_it_may_accumulate(gradient, reduces, is_hidden):
    from taskgraph.adapters.libraries.torch.distributed import _has_hidden_gradients

    parameter = SimpleNamespace(_unsharded_param=SimpleNamespace(grad=gradient))
    assert _has_hidden_gradients(SimpleNamespace(fsdp_params=[parameter], reduce_grads=reduces)) == is_hidden


@pytest.mark.soak
@pytest.mark.parametrize(
    ("shape", "splits_layers"), [((1, 2), False), ((2, 2), False), ((2, 2), True)], ids=["FSDP", "HSDP", "FSDP and TP"]
)
def test_a_sharded_model_resumes_with_the_same_bits_and_is_read_as_a_whole(tmp_path, shape, splits_layers):
    import torch

    ranks = shape[0] * shape[1]
    if IS_REAL and torch.cuda.device_count() < ranks:
        pytest.skip(f"NCCL needs {ranks} GPUs")
    source = SHARDS.replace("SHAPE", str(shape)).replace("SPLITS_LAYERS", str(splits_layers))
    # No boundary lies before step 5, since FSDP holds the gradients of step 4 then.
    done = survives(tmp_path, source, "step 4", ranks=ranks, flags=["--torch"], checkpoint="saved")
    weights, moment = json.loads(done.stdout)
    place = tmp_path / "protected" / "saved"
    for task in tg.load_checkpoint(place).values():
        assert {name: one.tolist() for name, one in task["model"].items()} == weights
        assert task["optimizer.state[0]['exp_avg']"].tolist() == moment
    export = [sys.executable, "-m", "taskgraph", "checkpoint", "export", place, tmp_path / "model.npz", "model"]
    subprocess.run(export, check=True, timeout=60)
    with np.load(tmp_path / "model.npz") as exported:
        assert {name: one.tolist() for name, one in exported.items()} == weights


@pytest.mark.soak
def test_a_sharded_model_may_be_used_before_the_loop(tmp_path):
    source = SHARDS.replace("SHAPE", "(1, 2)").replace("SPLITS_LAYERS", "False")
    source = source.replace("    optimizer = ", "    model.unshard(), model.reshard()\n    optimizer = ")
    survives(tmp_path, source, "step 4", ranks=2, flags=["--torch"])


@given(st.lists(st.integers(0, 20), unique=True))
def test_ranges_have_the_numbers_that_they_were_made_of(numbers):
    assert numbers_in(ranges_of(numbers)) == numbers


def test_evenly_spaced_numbers_are_one_range():
    assert ranges_of(range(3, 1000, 8)) == [(3, 1003, 8)]
