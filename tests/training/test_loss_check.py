"""The trainer refuses a loss or a metric exactly if a plain loop would differ, and the test changes no bit."""

import copy
import random

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, kl_div, mse_loss

import taskgraph as tg
from taskgraph.training import loss_check
from tests.helpers.recipes import RECIPES, built, digest, trainer_of

DATA = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
REFUSAL = "do not add up to the whole batch"


def train(model, loss, data=DATA, **options):
    options = {"batch_size": 32, "tasks": 4, "steps": 2, "progress": "off"} | options
    assert tg.Trainer(model, torch.optim.SGD(model.parameters(), 0.1), data, loss, **options).start() == 0
    return model


def squares(model, x):
    return (model(x) - x).square().mean()


def labels(x):
    return torch.where(x > 0, -100, 1).index_fill(1, torch.tensor(0), 0).flatten()


def per_label(y, x):
    return cross_entropy(y.repeat_interleave(4, 0), labels(x))


WRONG = {
    "sum": lambda y, x: (y - x).square().sum() / 32,
    "negatives": lambda y, x: cross_entropy(y @ x.T, torch.arange(len(x))),
    "balance of experts": lambda y, x: mse_loss(y, x) + y.softmax(1).mean(0).square().sum(),
    "masked mean": lambda y, x: (y - x)[x > 0].square().mean(),
    "two denominators": lambda y, x: (y.square().mean() + (y - x)[x > 0].square().mean(), (x > 0).sum()),
    "root": lambda y, x: mse_loss(y, x).sqrt(),
    "ignored labels": per_label,
}
RIGHT = {
    "mean": mse_loss,
    "weighted": lambda y, x: (per_label(y, x), (labels(x) >= 0).sum()),
    "rescaled": lambda y, x: per_label(y, x) * (labels(x) >= 0).sum() / len(x),
    "fixed denominator": lambda y, x: y.square().mean() + (y - x)[x > 0].square().sum() / (2 * len(x)),
}


@pytest.mark.parametrize("name", WRONG | RIGHT)
def test_a_loss_is_refused_before_any_step_exactly_if_the_plain_loop_differs(name, caplog):
    criterion, model = (WRONG | RIGHT)[name], nn.Linear(4, 4)
    plain, start = copy.deepcopy(model), digest(model)
    returned = criterion(plain(DATA), DATA)
    (returned[0] if isinstance(returned, tuple) else returned).backward()
    torch.optim.SGD(plain.parameters(), 0.1).step()
    if name in WRONG:
        with pytest.raises(tg.UsageError, match=REFUSAL):
            train(model, lambda model, x: criterion(model(x), x))
        assert digest(model) == start
    train(model, lambda model, x: criterion(model(x), x), steps=1, strict=name in RIGHT)
    assert torch.allclose(model.weight, plain.weight, atol=1e-6) == (name in RIGHT)
    assert [REFUSAL in message for message in caplog.messages] == [True] * (name in WRONG)


@pytest.mark.parametrize("options", [{}, {"autocast": torch.bfloat16}, {"tasks": 16}])
def test_dropout_and_batch_norm_neither_cause_nor_hide_a_refusal(options, caplog):
    model = nn.Sequential(nn.Linear(4, 9), nn.BatchNorm1d(9), nn.ReLU(), nn.Dropout(), nn.Linear(9, 4))
    train(model, lambda model, x: squares(model, x + torch.randn_like(x)), eval_data=DATA, **options)
    assert not caplog.text
    with pytest.raises(tg.UsageError, match=REFUSAL):
        train(model, lambda model, x: squares(model, x + torch.randn_like(x)) * len(x), **options)


def test_a_gradient_that_consists_of_rounding_errors_is_accepted():
    student = nn.Sequential(nn.Linear(4, 9), nn.Tanh(), nn.Linear(9, 4))
    teacher = copy.deepcopy(student)

    def loss(model, x):
        return kl_div(model(x).log_softmax(1), teacher(x).softmax(1).detach(), reduction="batchmean")

    train(student, loss, batch_size=28, eval_data=DATA)


def test_an_ignored_label_that_the_first_samples_lack_is_found_in_its_step():
    def loss(model, x):
        return cross_entropy(model(x), torch.where((x == DATA[13]).all(1), -100, 1)) / 2

    with pytest.raises(tg.UsageError, match="return its weight"):
        train(nn.Linear(4, 4), loss, batch_size=4, tasks=2, steps=8, shuffle=False)


def hits(y, x):
    return y.argmax(1) == x.argmax(1)


WRONG_METRICS = {
    "root": lambda y, x: mse_loss(y, x).sqrt(),
    "count": lambda y, x: (y > x).sum(),
    "largest": lambda y, x: (y - x).abs().max(),
    "per token": per_label,
}


@pytest.mark.parametrize("name", WRONG_METRICS)
def test_a_metric_that_is_no_mean_is_named_before_any_step(name):
    def metrics(model, x):
        return {"accuracy": hits(model(x), x).float().mean(), name: WRONG_METRICS[name](model(x), x)}

    start = digest(model := nn.Linear(4, 4))
    with pytest.raises(tg.UsageError, match=f"the metrics '{name}' of the evaluation do not add up"):
        train(model, squares, eval_data=DATA, metrics=metrics)
    assert digest(model) == start


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_means_and_what_after_eval_computes_from_them_are_accepted_and_keep_the_bits(dtype, caplog):
    def metrics(model, x):
        y = model(x)
        means = {"accuracy": hits(y, x).to(dtype).mean(), "bias": (y - x).sign().mean(), "squares": mse_loss(y, x)}
        return means | {"per token": RIGHT["weighted"](y, x), "guess": y.argmax(1)}

    def after_eval(trainer, outputs):
        return {"root": outputs["squares"] ** 0.5}

    model = nn.Sequential(nn.Linear(4, 9), nn.BatchNorm1d(9), nn.Dropout(), nn.Linear(9, 4)).to(dtype)
    options = {"batch_size": 21, "eval_data": DATA.to(dtype), "metrics": metrics, "after_eval": after_eval}
    results = [train(copy.deepcopy(model), squares, DATA.to(dtype), check_loss=one, **options) for one in (True, False)]
    assert digest(results[0].float()) == digest(results[1].float())
    assert not caplog.text


def test_a_count_that_is_zero_at_first_is_refused_in_the_evaluation():
    model = nn.Linear(4, 4, bias=False)
    nn.init.zeros_(model.weight)
    with pytest.raises(tg.UsageError, match="of the evaluation do not add up"):
        train(model, squares, eval_data=DATA, eval_every=2, metrics=lambda model, x: (model(x) * x > 0).sum())


@pytest.mark.parametrize("options", [{"check_loss": False}, {"tasks": 1}])
def test_the_argument_or_a_single_task_silences_it(options, caplog):
    train(nn.Linear(4, 4), lambda model, x: per_label(model(x), x), eval_data=DATA, **options)
    assert not caplog.text


UNDECIDED = {
    "noise": lambda x: x + torch.tensor(np.random.normal(size=x.shape)).float(),
    "flips": lambda x: torch.stack([row.flip(0) if random.random() < 0.8 else row for row in x]),
    "mixup": lambda x: x.lerp(x[torch.randperm(len(x))], 0.3),
    "mixup by NumPy": lambda x: x.lerp(x.flip(0), np.random.beta(0.2, 0.2)),
    "no noise": lambda x: x + 0 * np.random.normal(),
    "fixed size": lambda x: x.view(2, 4),
}


@pytest.mark.parametrize("name", list(UNDECIDED)[:-1])
def test_draws_do_not_hide_a_sum(name):
    with pytest.raises(tg.UsageError, match=REFUSAL):
        train(nn.Linear(4, 4), lambda model, x: squares(model, UNDECIDED[name](x)) * len(x))


def test_draws_without_much_effect_hide_no_mistake():
    with pytest.raises(tg.UsageError, match=REFUSAL):
        train(nn.Linear(4, 4), lambda model, x: WRONG["masked mean"](model(x + 1e-6 * random.random()), x))


def test_draws_do_not_hide_a_metric_that_counts():
    with pytest.raises(tg.UsageError, match="of the evaluation do not add up"):
        train(nn.Linear(4, 4), squares, eval_data=DATA, metrics=lambda _, x: (UNDECIDED["noise"](x) > 0).sum())


@pytest.mark.parametrize("name", UNDECIDED)
def test_it_is_silent_if_it_cannot_decide(name, caplog):
    train(nn.Linear(4, 4), lambda model, x: squares(model, UNDECIDED[name](x)), tasks=16)
    assert not caplog.text


def test_it_is_skipped_if_memory_is_short(monkeypatch, caplog):
    monkeypatch.setattr(loss_check, "available_memory", lambda: 0)
    train(nn.Linear(4, 4), lambda model, x: model(x).sum())
    assert not caplog.text


def test_a_sample_is_copied_without_its_data_set():
    assert loss_check._copy_of([{"x": DATA[3]}])[0]["x"].untyped_storage().nbytes() == DATA[3].nbytes


def test_it_does_not_advance_a_generator_of_the_program():
    def weights(check_loss):
        torch.manual_seed(0)
        own = np.random.default_rng(0)
        options = {"check_loss": check_loss, "strict": False}
        return digest(train(nn.Linear(4, 4), lambda model, x: squares(model, x + own.normal()), **options))

    assert weights(True) == weights(False)


@pytest.mark.filterwarnings("ignore:Sparse invariant checks")
@pytest.mark.parametrize("name", RECIPES)
def test_a_recipe_in_float32_with_dropout_gets_no_warning_and_keeps_its_bits(name, caplog):
    checked, unchecked = built(RECIPES[name], 0.2), built(RECIPES[name], 0.2)
    for found in checked, unchecked:
        torch.manual_seed(0)
        assert trainer_of(found, tasks=3, passes=None, steps=2, check_loss=found is checked).start() == 0
    assert digest(checked.result) == digest(unchecked.result)
    assert "taskgraph" not in caplog.text
