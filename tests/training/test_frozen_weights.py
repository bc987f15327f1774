"""Frozen weights are written once, and are still protected."""

from pathlib import Path

import numpy as np
import pytest
import torch
from click.testing import CliRunner

from taskgraph.cli.checkpoint import checkpoint
from taskgraph.core.checkpoints.store import CheckpointStore
from tests.helpers.recipe_checks import files_of_torch

PROGRAM = Path(__file__).parents[1] / "programs" / "frozen_trainer.py"


@pytest.mark.soak
@pytest.mark.parametrize("epoch", [16, 1])
def test_an_edit_through_data_survives_a_kill_and_a_small_checkpoint_exports_the_whole_model(mpirun, tmp_path, epoch):
    env = {**files_of_torch(tmp_path), "TASKGRAPH_FAULTS": f"kill rank=1 epoch={epoch}"}
    done = mpirun.run(PROGRAM, ranks=2, env=env, cwd=tmp_path, ulfm=True, timeout_s=240)
    assert done.status == 0, done
    assert "1 failure survived" in done.stderr, done
    model = torch.load(tmp_path / "model.pt")
    assert model["0.weight"][5, 7] == 2

    store, exported = str(tmp_path / "saved"), str(tmp_path / "model.npz")
    (final,) = [one for one in CheckpointStore(store, "training").survey().complete if one.final]
    assert sum(final.sizes) < 1 << 20
    assert CliRunner().invoke(checkpoint, ["export", store, exported, "training.model"]).exit_code == 0
    with np.load(exported) as arrays:
        torch.testing.assert_close({name: torch.tensor(arrays[name]) for name in arrays}, model, rtol=0, atol=0)
