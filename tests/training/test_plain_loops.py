"""Random models, optimizers and arguments give the weights of a plain loop over whole batches."""

import copy
from functools import partial

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from torch import nn
from torch.optim import lr_scheduler
from torch.utils.checkpoint import checkpoint

import taskgraph as tg
from examples.training import contrastive
from taskgraph.core.protocol.reduction_tree import middle_of
from taskgraph.training import gradients
from taskgraph.training.parameters import ELEMENTWISE
from tests.helpers.pages import ROOT, blocks
from tests.helpers.selection import scaled

LAYERS = {
    "linear": lambda width: nn.Linear(width, width),
    "frozen": lambda width: nn.Linear(width, width).requires_grad_(False),
    "normalized": lambda width: nn.utils.parametrizations.weight_norm(nn.Linear(width, width)),
    "norm": nn.LayerNorm,
    "slope": lambda width: nn.PReLU(),
    "tanh": lambda width: nn.Tanh(),
}
OPTIMIZERS = [getattr(torch.optim, name) for name in (*ELEMENTWISE, "Adafactor") if name != "Rprop"]  # it uses signs
OPTIMIZERS += [partial(torch.optim.SGD, momentum=0.8, weight_decay=0.1), partial(torch.optim.AdamW, fused=True)]
SCHEDULES = [
    partial(lr_scheduler.CosineAnnealingLR, T_max=9),
    partial(lr_scheduler.LambdaLR, lr_lambda=lambda step: 1 / (1 + step)),
]
CHOICES = st.fixed_dictionaries(
    {
        "layers": st.lists(st.sampled_from(sorted(LAYERS)), max_size=3),
        "width": st.integers(3, 9),
        "tie": st.sampled_from([None, "same", "transposed"]),
        "optimizers": st.lists(st.sampled_from(OPTIMIZERS), min_size=1, max_size=2),
        "schedules": st.lists(st.sampled_from(SCHEDULES), max_size=2),
        "samples": st.integers(11, 25),
        "is_weighted": st.booleans(),
        "rounds": st.lists(st.integers(1, 7), min_size=1, max_size=2),  # the tasks of each trainer
    }
)
OPTIONS = st.fixed_dictionaries(
    {
        "batch_size": st.integers(7, 11),
        "clip_norm": st.sampled_from([None, 0.3]),
        "drop_last": st.booleans(),
        "shard_optimizer": st.sampled_from([True, True, False]),
    }
)


def build(choices):
    torch.manual_seed(0)
    width = choices["width"]
    model = nn.Sequential(*(LAYERS[name](width) for name in ("linear", *choices["layers"], "linear"))).double()
    if choices["tie"]:
        model[-1].weight = model[0].weight if choices["tie"] == "same" else nn.Parameter(model[0].weight.t())
    parameters, count = list(model.parameters()), len(choices["optimizers"])
    optimizers = [make(parameters[at::count], lr=0.01) for at, make in enumerate(choices["optimizers"])]
    schedules = [make(optimizer) for make, optimizer in zip(choices["schedules"], optimizers, strict=False)]
    return model, optimizers, schedules, torch.randn(choices["samples"], width).double()


@settings(max_examples=scaled(60), deadline=None)
@given(CHOICES, OPTIONS)
def test_one_or_two_trainers_leave_the_weights_and_the_optimizers_of_a_plain_loop(choices, options):
    def loss(model, x):
        errors = (model(x) - x.sin()).square()
        return (errors[x > 0].mean(), (x > 0).sum()) if choices["is_weighted"] else errors.mean()

    right, right_optimizers, schedules, data = build(choices)
    data[:, 0] = data[:, 0].abs()
    for _ in choices["rounds"]:
        for batch in torch.utils.data.DataLoader(data, options["batch_size"], drop_last=options["drop_last"]):
            right.zero_grad()
            (loss(right, batch)[0] if choices["is_weighted"] else loss(right, batch)).backward()
            if options["clip_norm"]:
                nn.utils.clip_grad_norm_(right.parameters(), options["clip_norm"])
            for stepper in *right_optimizers, *schedules:
                stepper.step()

    model, optimizers, schedules, _ = build(choices)
    for tasks in choices["rounds"]:
        fixed = {"passes": 1, "shuffle": False, "strict": True, "progress": "off"}
        assert (
            tg.Trainer(model, optimizers, data, loss, tasks=tasks, schedule=schedules, **options, **fixed).start() == 0
        )
    torch.testing.assert_close(model.state_dict(), right.state_dict())
    for optimizer, right_optimizer in zip(optimizers, right_optimizers, strict=True):
        torch.testing.assert_close(optimizer.state_dict()["state"], right_optimizer.state_dict()["state"])


@settings(max_examples=scaled(40), deadline=None)
@given(st.integers(1, 9).flatmap(lambda tasks: st.permutations(range(tasks))), st.booleans(), st.booleans())
def test_a_process_adds_gradients_along_the_tree_of_a_collective_in_any_order(order, are_large, is_reentrant):
    torch.manual_seed(0)
    model, x = nn.Linear(5, 5), torch.randn(len(order), 2, 5, requires_grad=True)
    model.twins = nn.ParameterList([torch.randn(10), torch.randn(10)])  # their gradients are views of one tensor

    def loss(model, task):
        inner = checkpoint(model, x[task], use_reentrant=True) if is_reentrant else model(x[task])
        return model(inner * (model.twins[0].view(2, 5) + model.twins[1].view(2, 5))).square().sum()

    def tree(start, stop):
        if stop - start > 1:
            return tree(start, middle_of(start, stop)) + tree(middle_of(start, stop), stop)
        loss(own := copy.deepcopy(model), start).backward()
        return torch.cat([parameter.grad.flatten() for _, parameter in sorted(own.named_parameters())])

    right, tasks = tree(0, len(order)), len(order)
    trainer = tg.Trainer(model, torch.optim.SGD(model.parameters()), x, loss, batch_size=tasks, tasks=tasks, steps=1)
    training = trainer._program()._process.training
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gradients, "CHUNK_ON_CPU", 1 if are_large else 100)
        sums = gradients.Gradients(training.parameters, training.layout, order)
    *earlier, last = [sums.add(task, loss(model, task)) for task in order]
    assert not any(earlier)
    assert torch.cat([last.rows.ravel(), last.whole]).numpy()[: len(right)].tobytes() == right.numpy().tobytes()


def test_the_contrastive_graph_has_the_weights_of_a_loop_over_whole_batches():
    encoder, optimizer = contrastive.build()
    for batch in contrastive.pairs:
        optimizer.zero_grad()
        contrastive.contrastive_loss(encoder(batch)).backward()
        optimizer.step()
    assert contrastive.job.start() == 0
    torch.testing.assert_close(contrastive.job.results[0], encoder.state_dict())


@pytest.mark.parametrize("block", blocks(ROOT / "docs/ready-made/recipes.md"), ids=lambda block: block.name)
def test_a_recipe_of_the_manual_trains_without_a_warning(block, caplog, capsys):
    x = torch.randn(70, 4)
    data, model = (
        torch.utils.data.TensorDataset(x, (x[:, 0] > 0).long()),
        nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 2)),
    )
    names = {"__name__": "__main__", "torch": torch, "tg": tg, "model": model, "data": data, "held": data}
    names["optimizer"] = torch.optim.Adam(model.parameters())
    names["loss"] = lambda model, batch: nn.functional.cross_entropy(model(batch[0]), batch[1])
    exec(block.code, names | {"sizes": {"batch_size": 16, "tasks": 4, "passes": 3, "progress": "lines"}})
    assert "taskgraph: after step" in capsys.readouterr().err
    assert not caplog.text
