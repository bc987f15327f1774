"""Common training recipes, each as a plain loop and as the arguments of `tg.Trainer`.

A recipe takes a rate of dropout, which is 0 for the comparison with its loop. As a program, this file trains one recipe
with dropout and shuffling, and prints a digest of the result.
"""

import copy
import hashlib
import math
import os
import signal
import sys
import warnings
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import nn
from torch.nn.functional import cross_entropy, softplus
from torch.nn.utils import prune
from torch.optim import SGD, Adagrad, Adam, AdamW, SparseAdam, lr_scheduler, swa_utils
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import taskgraph as tg

BATCH, PASSES = 12, 3
RECIPES = {}


class Recipe(NamedTuple):
    loop: Callable[[], None]
    arguments: dict
    result: nn.Module
    most_tasks: int = 5


def recipe(function):
    RECIPES[function.__name__] = function
    return function


def labelled(samples=55):
    x = torch.randn(samples, 6)
    return TensorDataset(x, (x[:, 0] * x[:, 1] > 0.3).long())


def network(dropout):
    return nn.Sequential(nn.Linear(6, 9), nn.Tanh(), nn.Dropout(dropout), nn.Linear(9, 7), nn.Tanh(), nn.Linear(7, 2))


def classify(model, batch):
    return cross_entropy(model(batch[0]), batch[1])


def batches(data, **options):
    return [batch for _ in range(PASSES) for batch in DataLoader(data, BATCH, **options)]


def descend(loss, *optimizers):
    for optimizer in optimizers:
        optimizer.zero_grad()
    loss.backward()
    for optimizer in optimizers:
        optimizer.step()


def arguments(model, optimizer, data, loss=classify, **options):
    return {"model": model, "optimizer": optimizer, "data": data, "loss": loss} | options


def simple(model, data=None, loss=classify, optimizers=None, **options):
    data, optimizers = labelled() if data is None else data, optimizers or [AdamW(model.parameters(), 0.02)]

    def loop():
        for batch in batches(data):
            descend(loss(model, batch), *optimizers)

    return Recipe(loop, arguments(model, optimizers, data, loss) | options, model)


@recipe
def distillation(dropout):
    teacher = nn.Sequential(nn.BatchNorm1d(6), network(0.5)).eval()
    return simple(network(dropout), loss=lambda model, batch: classify(model, (batch[0], teacher(batch[0]).softmax(1))))


@recipe
def adapters_with_reentrant_checkpointing(dropout):
    model = nn.ModuleList([network(dropout).requires_grad_(False), nn.Linear(6, 6)])

    def loss(model, batch):
        x = batch[0].requires_grad_()
        for _ in range(2):
            x = x + checkpoint(model[1], x, use_reentrant=True)
        return classify(model[0], (x, batch[1]))

    return simple(model, loss=loss)


@recipe
def padded_text(dropout):
    tokens = torch.randint(11, (55, 9))
    labels = tokens.roll(1, 1).masked_fill(torch.arange(9) >= torch.randint(9, (55, 1)), -100)
    labels[12:16] = -100  # a micro-batch without any label
    model = nn.Sequential(nn.Embedding(11, 5), nn.Dropout(dropout), nn.Linear(5, 11))
    model[2].weight = model[0].weight

    def loss(model, batch):
        return cross_entropy(model(batch[0]).mT, batch[1])

    found = simple(model, TensorDataset(tokens, labels), loss)
    found.arguments["loss"] = lambda model, batch: (loss(model, batch), (batch[1] != -100).sum())
    return found


@recipe
def sparse_tables(dropout):
    tables = [nn.EmbeddingBag(40, 2, sparse=True) for _ in range(3)]
    model = nn.ModuleList([*tables, network(dropout)])
    optimizers = [
        make(part.parameters(), 0.05) for make, part in zip((SGD, Adagrad, SparseAdam, Adam), model, strict=True)
    ]

    def loss(model, rows):
        return cross_entropy(model[3](torch.cat([table(rows) for table in tables], 1)), rows[:, 0] % 2)

    return simple(model, torch.randint(40, (55, 3)), loss, optimizers)


@recipe
def two_optimizers(dropout):
    model = network(dropout)
    hidden = getattr(torch.optim, "Muon", torch.optim.Adafactor)([model[3].weight], lr=0.02)
    others = list(set(model.parameters()) - {model[3].weight})  # in an order that differs between processes
    return simple(model, optimizers=[hidden, AdamW(others, 0.01)])


@recipe
def differential_equation(dropout):
    model, decay, points = network(dropout), nn.Parameter(torch.tensor(0.3)), torch.rand(55, 6)

    def residual(model, x):
        u = model(x.requires_grad_())[:, 0]
        (slope,) = torch.autograd.grad(u.sum(), x, create_graph=True)
        return (slope[:, 0] + decay * u - 1).square().mean()

    optimizers = [Adam([decay, *model.parameters()], 0.02)]
    found = simple(model, points, residual, optimizers, eval_data=points, metrics=torch.enable_grad()(residual))
    return found._replace(result=nn.ModuleList([model, nn.ParameterList([decay])]))


@recipe
def normalized_and_pruned(dropout):
    model = network(dropout)
    nn.utils.spectral_norm(model[0])
    nn.utils.parametrizations.weight_norm(model[3])
    prune.l1_unstructured(model[5], "weight", 0.3)
    return simple(model)


@recipe
def scripted_and_traced(dropout):
    script = getattr(torch.jit, "script", lambda module: module)  # PyTorch 2.16 no longer has it
    with warnings.catch_warnings(action="ignore"):  # TorchScript is deprecated
        scripted = script(nn.Sequential(nn.BatchNorm1d(6), nn.Dropout(dropout)))
    model = nn.Sequential(scripted, torch.fx.symbolic_trace(network(dropout)))
    return simple(model, eval_data=labelled(7))._replace(most_tasks=1)


@recipe
def compiled(dropout):
    inner = nn.Sequential(nn.BatchNorm1d(6), network(dropout))
    return simple(torch.compile(inner, backend="eager"), labelled(60))._replace(result=inner, most_tasks=1)


@recipe
def gan(dropout):
    maker, critic = nn.Sequential(nn.Dropout(dropout), nn.Linear(6, 6)), network(dropout)
    model, real = nn.ModuleList([critic, maker]), torch.randn(60, 6) + 1
    optimizers = [Adam(part.parameters(), 0.02) for part in model]
    losses = [
        lambda x: (softplus(-critic(x)) + softplus(critic(maker(x.sin())))).mean(),
        lambda x: softplus(-critic(maker(x.sin()))).mean(),
    ]
    turn = {"part": 0}

    def loop():
        model.requires_grad_(True)
        for batch in batches(real):
            for loss, optimizer in zip(losses, optimizers, strict=True):
                descend(loss(batch), optimizer)

    def switch(trainer):
        turn["part"] = trainer.step % 2
        model.requires_grad_(False)[turn["part"]].requires_grad_(True)

    maker.requires_grad_(False)
    twice = torch.arange(60).view(-1, BATCH).repeat(1, 2).flatten()
    options = {"sampler": twice, "after_step": switch, "state": {"turn": turn}}
    return Recipe(loop, arguments(model, optimizers, real, lambda _, x: losses[turn["part"]](x), **options), model)


@recipe
def unfreezing_and_a_rate_by_hand(dropout):
    model, data = network(dropout), labelled()
    model[:5].requires_grad_(False)
    optimizer = AdamW(model[3:].parameters(), 0.03, fused=True)

    def adjust(step):
        optimizer.param_groups[0]["lr"] = 0.03 * math.cos(step / 12)
        if step == 3:
            model[3].requires_grad_(True)
        if step == 6:
            optimizer.add_param_group({"params": model[0].requires_grad_(True).parameters(), "lr": 0.01})

    def loop():
        for step, batch in enumerate(batches(data), 1):
            optimizer.zero_grad()
            classify(model, batch).backward()
            nn.utils.clip_grad_norm_(model.parameters(), 0.2)
            optimizer.step()
            adjust(step)

    options = {"after_step": lambda trainer: adjust(trainer.step), "clip_norm": 0.2}
    return Recipe(loop, arguments(model, optimizer, data, **options), model)


@recipe
def average_and_a_schedule_by_passes(dropout):
    model, data = nn.Sequential(nn.BatchNorm1d(6), network(dropout)), labelled()
    average, optimizer = swa_utils.AveragedModel(model), SGD(model.parameters(), 0.1, momentum=0.9)
    schedule = lr_scheduler.ExponentialLR(optimizer, 0.5)

    def loop():
        for _ in range(PASSES):
            for batch in DataLoader(data, BATCH, drop_last=True):
                descend(classify(model, batch), optimizer)
                average.update_parameters(model)
            schedule.step()

    def after_step(trainer):
        average.update_parameters(model)
        if trainer.step % trainer.steps_per_pass == 0:
            schedule.step()

    options = {"after_step": after_step, "drop_last": True, "state": {"average": average, "schedule": schedule}}
    return Recipe(loop, arguments(model, optimizer, data, **options), average, most_tasks=1)


@recipe
def weighted_sampling(dropout):
    model, data = network(dropout), labelled()
    optimizer, chances = Adam(model.parameters(), 0.02), 1.0 + 4 * data.tensors[1]

    def draw(number):
        return torch.multinomial(chances, 50, True, generator=torch.Generator().manual_seed(number))

    def loop():
        for number in range(PASSES):
            for batch in DataLoader(data, BATCH, sampler=draw(number)):
                descend(classify(model, batch), optimizer)

    return Recipe(loop, arguments(model, optimizer, data, sampler=draw), model)


@recipe
def early_stopping_by_auc(dropout):
    model, data, held = network(dropout), labelled(), labelled(29)
    optimizer, best = Adam(model.parameters(), 0.1), {"auc": 0.0, "setbacks": 0}
    schedule = lr_scheduler.ReduceLROnPlateau(optimizer, "max", factor=0.5, patience=0)
    kept = copy.deepcopy(model)

    def judge(scores):
        labels = held.tensors[1]
        auc = (scores[labels == 1, None] > scores[labels == 0]).double().mean().item()
        if auc > best["auc"]:
            best["auc"] = auc
            kept.load_state_dict(model.state_dict())
        else:
            best["setbacks"] += 1
        return auc

    def loop():
        for step, batch in enumerate(batches(data), 1):
            descend(classify(model.train(), batch), optimizer)
            schedule.step(judge(model.eval()(held.tensors[0])[:, 1]))
            if best["setbacks"] > 2 and step > 10:
                return
        raise AssertionError("it has not stopped early")

    def after_eval(trainer, outputs):
        auc = judge(outputs["score"])
        if best["setbacks"] > 2 and trainer.step > 10:
            trainer.stop()
        return {"auc": auc}

    options = {"eval_data": held, "eval_every": 1, "metrics": lambda model, batch: {"score": model(batch[0])[:, 1]}}
    options |= {"after_eval": after_eval, "schedule": schedule, "state": {"best": best, "kept": kept}}
    return Recipe(loop, arguments(model, optimizer, data, **options), nn.ModuleList([model, kept]))


@recipe
def sampler_with_set_epoch(dropout):
    model, data = network(dropout), labelled()
    optimizer, sampler = Adam(model.parameters(), 0.02), DistributedSampler(data, num_replicas=1, rank=0)

    def loop():
        for number in range(PASSES):
            sampler.set_epoch(number)
            for batch in DataLoader(data, BATCH, sampler=sampler):
                descend(classify(model, batch), optimizer)

    return Recipe(loop, arguments(model, optimizer, data, sampler=sampler), model)


def built(make, dropout):
    torch.manual_seed(0)
    return make(dropout)


def trainer_of(found, **options):
    common = {"batch_size": BATCH, "tasks": 5, "passes": PASSES, "strict": True, "shard_optimizer": True}
    return tg.Trainer(**common | found.arguments | options)


def stopping_after(step, found):
    """Return an ``after_step`` that also asks the job to stop, as at a time limit, unless `step` is None."""
    stops, inner = tg.scratch([step]), found.arguments.get("after_step", id)

    def after_step(trainer):
        inner(trainer)
        if trainer.step in stops:
            os.kill(os.getpid(), signal.SIGUSR1)

    return after_step


def digest(module):
    return hashlib.sha256(b"".join(one.numpy().tobytes() for one in module.state_dict().values())).hexdigest()


def main(recipes):
    torch.set_default_dtype(torch.float64)
    found = built(recipes[sys.argv[1]], 0.2)
    status = trainer_of(found).start()
    print(digest(found.result) + "\n", end="")
    sys.exit(status)


if __name__ == "__main__":
    main(RECIPES)
