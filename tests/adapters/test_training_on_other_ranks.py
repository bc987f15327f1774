"""Training with PyTorch is stopped within an epoch, and goes on with another number of ranks."""

from __future__ import annotations

import functools
import re
from pathlib import Path

import pytest

from tests.helpers.training import CHANGES, goes_on, numbers_in, samples_in, train

pytestmark = pytest.mark.torch

PROGRAM = (Path(__file__).parents[1] / "programs" / "train_on_any_ranks.py").read_text()


@pytest.fixture(scope="module")
def undisturbed(tmp_path_factory):
    @functools.cache
    def of(way):
        folder = tmp_path_factory.mktemp(way)
        return numbers_in(train(folder, PROGRAM, way, ranks=1)), samples_in(folder)

    return of


@pytest.mark.soak
@pytest.mark.parametrize(("old", "new"), CHANGES)
@pytest.mark.parametrize("way", ["ddp", "fsdp"])
def test_training_ends_within_rounding_and_has_each_sample_once(tmp_path, undisturbed, way, old, new):
    done = goes_on(tmp_path, PROGRAM, way, old=old, new=new, expected=undisturbed("ddp"))
    assert ("redistributed: " in done.stderr) == (way == "fsdp"), done


@pytest.mark.soak
def test_gradients_that_were_not_reduced_yet_are_averaged(tmp_path, undisturbed):
    done = goes_on(tmp_path, PROGRAM, "accumulating", old=2, new=1, expected=undisturbed("accumulating"))
    assert "averaged over the old ranks: " in done.stderr


@pytest.mark.soak
def test_another_global_batch_is_named_with_its_schedule_and_skips_no_sample(tmp_path, undisturbed):
    train(tmp_path, PROGRAM, "ddp", ranks=2, status=75, env={"JOB_STOPS": ""}, checkpoint="saved")
    done = train(tmp_path, PROGRAM, "ddp", ranks=1, env={"SLURM_BATCH": "11"}, checkpoint="saved", other_ranks=1)
    assert "global batch size has changed from 12 to 11. The schedule in schedule counts steps" in done.stderr, done
    assert "To keep the old size, use a batch size of 12 per rank" in done.stderr, done
    repeated = int(re.search(r"(\d+) (?:sample is|samples are) repeated", done.stderr)[1])
    assert samples_in(tmp_path).keys() == undisturbed("ddp")[1].keys()
    assert samples_in(tmp_path).total() == undisturbed("ddp")[1].total() + repeated
