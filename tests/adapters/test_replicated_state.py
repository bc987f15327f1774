"""What the adapter of PyTorch expects to be the same on all ranks under `DistributedDataParallel`."""

from __future__ import annotations

import json

import pytest

from tests.helpers.scripts import run, write

SOURCE = """
    import json
    import torch, torch.distributed as dist
    from torch.distributed.optim import ZeroRedundancyOptimizer
    from taskgraph.loops.steps.variables import Variables

    dist.init_process_group("gloo", f"file://{os.getcwd()}/store", rank=0, world_size=1)

    def shared_weights(make_optimizer):
        model = torch.nn.Sequential(torch.nn.Linear(1024, 1024, bias=False), torch.nn.BatchNorm1d(1024, affine=False))
        model = torch.nn.parallel.DistributedDataParallel(model)
        own = torch.nn.Parameter(torch.ones(1024, 1024))
        optimizer, of_own = make_optimizer(model.parameters()), torch.optim.Adam([own])
        state = Variables(sys._getframe(), None, ["state", "make_optimizer", "taken"])
        growth = state.growth()
        (model(torch.randn(4, 1024)) @ own).sum().backward()
        optimizer.step(), of_own.step()
        taken = state.take()
        return [size / own.nbytes for size in (growth.shared, taken.shared_bytes)], model, optimizer, of_own

    for _ in tg.steps(1, keep=[]):
        pass
    say(json.dumps(shared_weights(torch.optim.Adam)[0]))
    say(json.dumps(shared_weights(lambda parameters: ZeroRedundancyOptimizer(parameters, torch.optim.Adam))[0]))
    dist.destroy_process_group()
"""


@pytest.mark.soak
@pytest.mark.torch
def test_parameters_gradients_and_their_moments_are_shared_and_nothing_else(tmp_path):
    pytest.importorskip("torch")
    done = run(write(tmp_path, SOURCE), ranks=None)
    assert done.status == 0, done
    assert list(map(json.loads, done.stdout.splitlines())) == [[2, 4], [0, 2]]
