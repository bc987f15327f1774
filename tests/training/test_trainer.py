"""`tg.Trainer` computes what a plain loop over the same micro-batches does."""

import copy
import csv
import re
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import nn

import taskgraph as tg
from taskgraph.graph.replay.file import TaskReplay
from taskgraph.graph.replay.player import Player
from taskgraph.training.batches import BatchPlan
from taskgraph.training.parameters import ELEMENTWISE
from tests.helpers import scripts
from tests.helpers.recipe_checks import files_of_torch

EXAMPLE = Path(__file__).parents[2] / "examples" / "training" / "digits.py"
IN_A_ROW = Path(__file__).parents[1] / "programs" / "trainers_in_a_row.py"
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
        parts = [plan.micro_batch(step, task)[0].tolist() for task in range(TASKS)]
        optimizer.zero_grad()
        losses.append(0)
        for task, indices in enumerate(filter(None, parts)):
            model.norm._buffers = buffers[task]
            torch.set_rng_state(seeds[step, data[indices].sum().item()])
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
    seeds = tg.scratch({})

    def loss(model, images):
        seeds[trainer.step, images.sum().item()] = torch.get_rng_state()
        return loss_of(model, images)

    options = {"batch_size": BATCH, "tasks": TASKS, "steps": STEPS, "clip_norm": 0.9, "progress": "off"} | options
    options.setdefault("shard_optimizer", True)
    options["check_loss"] = False  # the first sample of a micro-batch chooses the layers of `Network`
    trainer = tg.Trainer(model, optimizer, data, loss, schedule=schedule, strict=True, **options)
    assert trainer.start() == 0
    return model, seeds


OPTIMIZERS = {name: getattr(torch.optim, name) for name in (*ELEMENTWISE, "Adafactor")} | {
    "momentum": partial(torch.optim.SGD, momentum=0.9, weight_decay=0.1, nesterov=True),
    "fused": partial(torch.optim.AdamW, fused=True),
    "subclass": Normalized,
}


@pytest.mark.parametrize("name", OPTIMIZERS)
def test_the_weights_and_buffers_are_those_of_a_plain_loop(name):
    model, seeds = trained(*prepared(OPTIMIZERS[name]))
    assert len({bytes(seed.numpy()) for seed in seeds.values()}) == len(seeds)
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


@pytest.mark.soak
@pytest.mark.parametrize("shards", [True, False])
def test_a_checkpoint_has_the_model_and_continues_to_the_same_bits(tmp_path, shards, caplog):
    right = trained(*prepared(torch.optim.AdamW), shard_optimizer=shards)[0].state_dict()
    for steps, resume in (2, "auto"), (STEPS, "require"):
        trained(*prepared(torch.optim.AdamW), shard_optimizer=shards, steps=steps, checkpoint=tmp_path, resume=resume)
    saved = tg.load_checkpoint(tmp_path)[1]
    torch.testing.assert_close(saved["training.model"], dict(right), rtol=0, atol=0)
    assert bool(saved["optimizer"]) == shards
    assert "other values" not in caplog.text


def test_an_evaluation_joins_outputs_in_order_and_weights_its_means(capsys):
    def metrics(model, x):
        odd = x[x % 2 == 1]
        padded = x[:, None].expand(-1, len(x))
        return {"x": x, "text": list(map(str, x.tolist())), "padded": padded, "odd": (odd.mean(), len(odd))}

    def after_eval(trainer, outputs):
        assert not trainer.model.training
        assert outputs["x"].tolist() == list(map(float, outputs["text"])) == list(range(23))
        assert [row[0] for row in outputs["padded"]] == list(range(23))
        return {"median": outputs["x"].median()}

    model, optimizer, _, data = prepared(torch.optim.SGD)
    options = {"eval_data": torch.arange(23.0), "metrics": metrics, "after_eval": after_eval, "progress": "lines"}
    trainer = tg.Trainer(model, optimizer, data, loss_of, batch_size=9, tasks=3, steps=1, check_loss=False, **options)
    assert trainer.start() == 0
    assert (trainer.metrics["eval_median"], trainer.metrics["eval_odd"]) == (11, 11)
    assert "eval_median 11, eval_odd 11" in capsys.readouterr().err


def test_a_layer_that_merges_its_weights_for_an_evaluation_gets_real_calls_of_train_and_eval():
    calls = tg.scratch([])

    class Merging(nn.Linear):
        def train(self, mode=True):
            calls.append(mode)
            return super().train(mode)

    model, data = nn.Sequential(Merging(2, 2)), torch.ones(6, 2)
    tg.Trainer(
        model, torch.optim.SGD(model.parameters()), data, loss_of, batch_size=6, tasks=3, passes=2, eval_data=data
    ).start()
    assert calls == [False, True, False, True]


def test_a_buffer_that_is_loaded_before_the_start_or_changed_after_a_step_reaches_every_task():
    model, seen = nn.Linear(1, 1), tg.scratch([])
    model.register_buffer("total", torch.zeros(()))

    def loss(model, x):
        seen.append(model.total.add_(x.sum()).item())
        return model(x).mean()

    options = {"shuffle": False, "after_step": lambda trainer: trainer.step == 2 and model.total.mul_(10)}
    data, optimizer = torch.tensor([[1.0], [2.0]]), torch.optim.SGD(model.parameters())
    trainer = tg.Trainer(model, optimizer, data, loss, batch_size=2, tasks=2, steps=3, check_loss=False, **options)
    model.total.fill_(5)
    assert trainer.start() == 0
    assert sorted(seen) == [6, 7, 7, 9, 71, 72]


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"epochs": 3}, "use passes= or steps="),
        ({"passes": 3}, "exactly one"),
        ({"batch_size": 2}, "at least tasks=3"),
        ({"loss": nn.MSELoss()}, "does not take the model and a batch"),
        ({"loss": lambda model, batch: model(batch)}, r"shape \(4, 12\): return the mean"),
        ({"data": torch.utils.data.DataLoader([1])}, "pass its dataset"),
        ({"data": torch.utils.data.ChainDataset([])}, "stream with tg.steps"),
        ({"state": {"best": 0.0}}, "Keep it in a dict"),
        ({"sampler": torch.utils.data.RandomSampler(range(30), generator=torch.Generator())}, "remove its generator="),
        ({"sampler": lambda number: range(4 + number), "steps": 2}, "5 indices for pass 1 and 4 for pass 0"),
        ({"sampler": [30]}, "from 0 to 29"),
        ({"loss": lambda model, batch: (loss_of(model, batch), -1)}, "second item is -1"),
        ({"autocast": torch.float16}, "use torch.bfloat16"),
    ],
)
def test_a_wrong_argument_is_named(wrong, message):
    model, optimizer, _, data = prepared(torch.optim.SGD)
    arguments = {"data": data, "loss": loss_of, "batch_size": BATCH, "tasks": TASKS, "steps": 1} | wrong
    with pytest.raises(tg.UsageError, match=message):
        tg.Trainer(model, optimizer, **arguments).start()


@pytest.mark.soak
def test_the_example_has_the_same_bits_on_other_ranks_and_after_the_loss_of_a_host(mpirun, tmp_path):
    lost = {"TASKGRAPH_RANKS_PER_HOST": "1", "TASKGRAPH_FAULTS": "kill-host host=0 epoch=30"}
    weights = []
    for ranks, env in (1, {}), (3, lost):
        env |= files_of_torch(tmp_path)
        done = mpirun.run(EXAMPLE, ranks=ranks, env=env, cwd=tmp_path, ulfm=True, timeout_s=180)
        assert done.status == 0, done
        assert "NOT PROTECTED" not in done.stderr
        weights.append(torch.load(tmp_path / "digits.pt"))
        (tmp_path / "digits.pt").unlink()
    assert "takes over" in done.stderr
    assert float(done.stdout.split()[-1]) > 0.9
    torch.testing.assert_close(*weights, rtol=0, atol=0)


SLEEPY_TRAINER = """
    import sys, time
    import torch
    import taskgraph as tg

    def loss(model, batch):
        time.sleep(float(sys.argv[1]))
        return (model(batch[0]) - batch[1]).square().mean()

    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))
    data = torch.utils.data.TensorDataset(torch.randn(120, 4), torch.randn(120, 1))
    trainer = tg.Trainer(model, torch.optim.Adam(model.parameters()), data, loss, batch_size=12, tasks=3, passes=10)
    status = trainer.start()
    if trainer.is_main:
        print(torch.cat([parameter.flatten() for parameter in model.parameters()]).tolist())
    sys.exit(status)
"""


@pytest.mark.soak
def test_an_idle_rank_relieves_the_rank_that_has_taken_over_a_task_of_the_trainer(mpirun, tmp_path):
    env, options = files_of_torch(tmp_path), {"cwd": tmp_path, "timeout_s": 240}
    alone = scripts.alone(tmp_path / "alone", SLEEPY_TRAINER, 0, **env)
    env |= {"TASKGRAPH_RANKS_PER_HOST": "1", "TASKGRAPH_FAULTS": "kill rank=0 epoch=5"}
    done = mpirun.run(SLEEPY_TRAINER, ranks=4, args=[0.2], env=env, **options)
    assert (done.status, done.stdout.splitlines()[-1]) == (0, alone.stdout.splitlines()[-1]), done
    assert re.search(r"tasks move at step \d+: rank 3 takes over task 0", done.stderr), done


def test_trainers_in_a_row_leave_the_same_state_on_every_rank_also_after_a_kill(mpirun, tmp_path):
    env = files_of_torch(tmp_path)
    options = {"cwd": tmp_path, "ulfm": True, "timeout_s": 240}
    alone = scripts.alone(tmp_path / "alone", IN_A_ROW.read_text(), **env)
    done = mpirun.run(IN_A_ROW, ranks=3, env=env | {"TASKGRAPH_FAULTS": "kill rank=1 epoch=14"}, **options)
    assert "steps, 1 failure survived" in done.stderr, done
    assert re.search(r"goes back to step \d+ with", done.stderr), done
    result = alone.stdout.splitlines()[-1]
    assert sorted(done.stdout.splitlines()) == ["diverged 1"] * 3 + [result] * 2 + ["step 10", "step 20"], done


@pytest.mark.soak
def test_ranks_with_different_data_or_another_loss_are_told(mpirun, tmp_path):
    env = files_of_torch(tmp_path)
    done = mpirun.run(IN_A_ROW, ranks=2, args=["unequal"], env=env, cwd=tmp_path, ulfm=True, timeout_s=240)
    assert done.status == 0, done
    for subject in "data", "loss":
        assert f"NOT PROTECTED: {subject} is different between the ranks" in done.stderr


@pytest.mark.parametrize("shards", [True, False])
@pytest.mark.parametrize("task", [0, 1])
def test_the_replay_of_a_task_has_its_bits_although_the_job_ran_others_beside_it(tmp_path, task, shards):
    def trainer(**options):
        options |= {"shard_optimizer": shards, "check_loss": False}
        model, optimizer, _, data = prepared(torch.optim.AdamW)
        return tg.Trainer(
            model, optimizer, data, loss_of, batch_size=BATCH, tasks=TASKS, steps=4, clip_norm=1, **options
        )

    assert trainer(checkpoint=tmp_path, replay=f"{task}:{task}-2").start() == 0
    player = Player(trainer()._program(), TaskReplay.read(str(next(tmp_path.rglob("*.replay")))))
    player.run()
    assert "the same bits" in next(player.report())
