"""`tg.Trainer` computes what a plain loop over the same micro-batches does."""

import copy
import csv
from functools import partial
from pathlib import Path

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

import taskgraph as tg
from taskgraph.training.batches import BatchPlan
from taskgraph.training.optimizers import _ELEMENTWISE

EXAMPLE = Path(__file__).parents[2] / "examples" / "training" / "digits.py"
TASKS, BATCH, SAMPLES, STEPS = 3, 12, 30, 5  # the last batch has micro-batches of 4, 2 and no samples


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.convolution = nn.Conv2d(2, 3, 2, bias=False).to(memory_format=torch.channels_last)
        self.norm, self.dropout = nn.BatchNorm1d(12), nn.Dropout(0.2)
        self.first, self.tied, self.frozen, self.unused, self.rare = (nn.Linear(12, 12) for _ in range(5))
        self.tied.weight, self.scale = self.first.weight, nn.Parameter(torch.tensor(1.0))
        self.frozen.requires_grad_(False)

    def forward(self, images):
        x = self.dropout(self.norm(self.convolution(images).flatten(1)))
        x = self.frozen(self.tied(self.first(x).tanh()))
        return self.scale * (self.rare(x) if images[0].sum() > 2 else x)


class Normalized(torch.optim.SGD):
    def step(self):
        for group in self.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    parameter.grad /= parameter.grad.norm()
        super().step()


def prepared(make, dtype=torch.float64):
    torch.manual_seed(0)
    model = Network().to(dtype)
    first, *others = model.parameters()
    optimizer = make([{"params": [first], "lr": 0.03}, {"params": others}], lr=0.01)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
    return model, optimizer, schedule, torch.randn(SAMPLES, 2, 3, 3, dtype=dtype)


def loss_of(model, images):
    return (model(images) - 1).square().mean()


def plain_loop(model, optimizer, schedule, data, seeds, autocast=False):
    plan, losses = BatchPlan(SAMPLES, BATCH, TASKS, 0), []
    buffers = [copy.deepcopy(model.norm._buffers) for _ in range(TASKS)]
    for step in range(STEPS):
        parts = [plan.micro_batch(step, task)[0] for task in range(TASKS)]
        optimizer.zero_grad()
        losses.append(0)
        for task, indices in enumerate(filter(None, parts)):
            model.norm._buffers = buffers[task]
            torch.set_rng_state(seeds.pop(0))
            with torch.autocast("cpu", torch.bfloat16, enabled=autocast):
                loss = loss_of(model, data[indices]).double() * len(indices) / sum(map(len, parts))
            loss.backward()
            losses[-1] += loss.item()
        nn.utils.clip_grad_norm_(model.parameters(), 0.9)
        optimizer.step()
        schedule.step()
    model.norm._buffers = buffers[0]
    return model, losses


def trained(model, optimizer, schedule, data, **options):
    """Return the model, and the state of the generator before each micro-batch."""
    seeds = tg.scratch([])

    def loss(model, images):
        seeds.append(torch.get_rng_state())
        return loss_of(model, images)

    options = {"batch_size": BATCH, "tasks": TASKS, "steps": STEPS, "clip_norm": 0.9, "progress": "off"} | options
    assert tg.Trainer(model, optimizer, data, loss, schedule=schedule, strict=True, **options).start() == 0
    return model, seeds


OPTIMIZERS = {name: getattr(torch.optim, name) for name in (*_ELEMENTWISE, "Adafactor")} | {
    "momentum": partial(torch.optim.SGD, momentum=0.9, weight_decay=0.1, nesterov=True),
    "fused": partial(torch.optim.AdamW, fused=True),
    "subclass": Normalized,
}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_the_weights_and_buffers_are_those_of_a_plain_loop(name):
    model, seeds = trained(*prepared(OPTIMIZERS[name]))
    assert len({bytes(seed.numpy()) for seed in seeds}) == len(seeds)
    torch.testing.assert_close(model.state_dict(), plain_loop(*prepared(OPTIMIZERS[name]), seeds)[0].state_dict())
    assert model.unused.weight.grad is None


@pytest.mark.parametrize(("dtype", "autocast"), [(torch.float32, torch.bfloat16), (torch.bfloat16, None)])
def test_with_bfloat16_too(dtype, autocast):
    model, seeds = trained(*prepared(torch.optim.SGD, dtype), autocast=autocast)
    right, _ = plain_loop(*prepared(torch.optim.SGD, dtype), seeds, autocast=bool(autocast))
    torch.testing.assert_close(model.state_dict(), right.state_dict(), rtol=0.02 * (not autocast), atol=2e-3)
    assert not torch.equal(model.first.weight, prepared(torch.optim.SGD, dtype)[0].first.weight)


def test_the_log_has_the_losses_by_samples_and_the_evaluations(tmp_path):
    model, *rest, data = prepared(torch.optim.AdamW)
    held = data[data.sum((1, 2, 3)) <= 2][:13]
    _, seeds = trained(model, *rest, data, eval_data=held, metrics=loss_of, log=tmp_path / "log.csv")
    rows = list(csv.DictReader((tmp_path / "log.csv").read_text().splitlines()))
    right, losses = plain_loop(*prepared(torch.optim.AdamW), seeds)
    assert [float(row["value"]) for row in rows if row["name"] == "loss"] == pytest.approx(losses)
    evaluations = {row["epoch"]: float(row["value"]) for row in rows if row["name"] == "eval_loss"}
    assert list(evaluations) == ["2", "4"]
    assert evaluations["4"] == pytest.approx(loss_of(right.eval(), held).item())


@pytest.mark.parametrize("shards", [True, False])
def test_a_checkpoint_has_the_model_and_continues_to_the_same_bits(tmp_path, shards, caplog):
    right = trained(*prepared(torch.optim.AdamW), shard_optimizer=shards)[0].state_dict()
    for steps in 2, STEPS:
        trained(*prepared(torch.optim.AdamW), shard_optimizer=shards, steps=steps, checkpoint=tmp_path)
    saved = tg.load_checkpoint(tmp_path)[1]
    torch.testing.assert_close(saved["training.model"], dict(right), rtol=0, atol=0)
    assert ("optimizer" in saved) == shards
    assert "other values" not in caplog.text


@given(st.integers(1, 50), st.integers(1, 5), st.integers(0, 9))
def test_a_pass_has_each_sample_once_and_a_batch_does_not_depend_on_the_tasks(samples, tasks, more):
    plan, whole = (BatchPlan(samples, tasks + more, count, 1) for count in (tasks, 1))
    steps = range(plan.steps_per_pass)
    batches = [[at for task in range(tasks) for at in plan.micro_batch(step, task)[0]] for step in steps]
    assert batches == [whole.micro_batch(step, 0)[0] for step in steps]
    assert sorted(at for batch in batches for at in batch) == list(range(samples))


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"epochs": 3}, "give passes= or steps="),
        ({"passes": 3}, "exactly one"),
        ({"batch_size": 2}, "at least tasks=3"),
        ({"loss": nn.MSELoss()}, "does not take the model and a batch"),
        ({"loss": lambda model, batch: model(batch)}, r"shape \(4, 12\): return the mean"),
        ({"data": torch.utils.data.DataLoader([1])}, "DataLoader without samples by index"),
        ({"autocast": torch.float16}, "give torch.bfloat16"),
    ],
)
def test_a_wrong_argument_is_named(wrong, message):
    model, optimizer, _, data = prepared(torch.optim.SGD)
    arguments = {"data": data, "loss": loss_of, "batch_size": BATCH, "tasks": TASKS, "steps": 1} | wrong
    with pytest.raises(tg.UsageError, match=message):
        tg.Trainer(model, optimizer, **arguments).start()


def test_the_example_has_the_same_bits_on_other_ranks_and_after_the_loss_of_a_host(mpirun, tmp_path):
    lost = {"TASKGRAPH_RANKS_PER_HOST": "1", "TASKGRAPH_FAULTS": "kill-host host=0 epoch=30"}
    weights = []
    for ranks, env in (1, {}), (3, lost):
        env["TORCHINDUCTOR_CACHE_DIR"] = str(tmp_path)
        done = mpirun.run(EXAMPLE, ranks=ranks, env=env, cwd=tmp_path, ulfm=True, timeout_s=180)
        assert done.status == 0, done
        assert "NOT PROTECTED" not in done.stderr
        weights.append(torch.load(tmp_path / "digits.pt"))
        (tmp_path / "digits.pt").unlink()
    assert "takes over" in done.stderr
    assert float(done.stdout.split()[-1]) > 0.9
    torch.testing.assert_close(*weights, rtol=0, atol=0)
