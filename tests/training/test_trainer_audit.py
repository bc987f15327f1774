"""The trainer names what would make a result wrong, and leaves harmless programs alone."""

import copy
import itertools
import math
import time
import weakref
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, mse_loss

import taskgraph as tg
from taskgraph.training.environment import DeviceUse, advice_on_devices
from tests.helpers.pooled import alone

DATA = torch.linspace(-1, 2, 96).view(32, 3)
NOISE = np.random.default_rng(0)


def squares(model, x):
    return model(x).square().mean()


def train(model=None, loss=squares, data=DATA, **options):
    model = model or nn.Linear(3, 3)
    options = {"batch_size": 8, "tasks": 2, "steps": 12, "progress": "off"} | options
    return tg.Trainer(model, torch.optim.SGD(model.parameters(), 0.05), data, loss, **options).start()


class Layer(nn.Linear):
    def __init__(self, prepare):
        super().__init__(3, 3)
        self.prepare, self.value, self.calls, self.table = prepare, None, 0, torch.ones(2)

    def forward(self, x):
        return self.prepare(self, super().forward(x))


def temporary(self, x):
    self.value = x.square().mean(1, keepdim=True)
    return x + self.value


def cache(self, x):
    if len(self.table) < 3:
        self.table = torch.arange(3.0).cos()
    return x * self.table


def mask(self, x):
    self.weight.data.tril_()
    return x


def decay(self, x):
    self.bias.data *= 0.99
    return x


def first_scale(self, x):
    if self.value is None:
        self.value = x.detach().std()
    return x / self.value


def rare_counter(self, x):
    self.calls += 1
    return -x if self.calls == 1000 else x


def running_mean(self, x):
    self.table.lerp_(x.detach().mean(), 0.1)
    return x - self.table[0]


@pytest.mark.parametrize("prepare", [temporary, cache, mask])
def test_a_temporary_or_a_cache_of_forward_raises_no_alarm(prepare, caplog):
    assert train(Layer(prepare), eval_data=DATA) == 0
    assert not caplog.text


@pytest.mark.parametrize(
    ("prepare", "name"), [(first_scale, "value"), (rare_counter, "calls"), (running_mean, "table"), (decay, "bias")]
)
def test_an_attribute_that_forward_carries_over_is_named(prepare, name):
    with pytest.raises(tg.UsageError, match=rf"NOT PROTECTED.* model\.0\.{name} is"):
        train(nn.Sequential(Layer(prepare)))


def test_output_and_a_cache_of_samples_raise_no_alarm_and_the_checks_leave_no_trace_in_them(caplog, capsys):
    losses, total = [], 0.0

    class Cached(dict):
        def __missing__(self, index):
            return self.setdefault(index, DATA[index])

    def loss(model, indices):
        nonlocal total
        value = squares(model, torch.stack([samples[index] for index in indices.tolist()]))
        losses.append(value.item())
        total += value.item()
        print("called")
        return value

    samples = Cached()
    assert train(loss=loss, data=range(32)) == 0
    assert len(losses) == capsys.readouterr().out.count("called") == 24
    assert total == pytest.approx(sum(losses))
    assert not caplog.text


def test_a_counter_that_changes_only_the_gradient_is_named():
    warmup = {"calls": 0}

    def loss(model, x):
        warmup["calls"] += 1
        value = squares(model, x)
        return value.detach() + warmup["calls"] * (value - value.detach())

    with pytest.raises(tg.UsageError, match=r"warmup\['calls'\] is changed during training"):
        train(loss=loss)


@pytest.mark.parametrize("workers", [0, 1])
def test_a_global_generator_of_the_data_is_named(workers, caplog):
    assert train(collate=lambda rows: torch.stack(rows) + NOISE.normal(), workers=workers, strict=False) == 0
    assert "NOT PROTECTED: NOISE is a random number generator" in caplog.text


def test_a_generator_without_a_seed_is_named():
    with pytest.raises(tg.UsageError, match="generator without a seed"):
        train(collate=lambda rows: torch.stack(rows) + np.random.default_rng().normal())


def forever(items):
    while True:
        yield from items


@pytest.mark.parametrize("make", [iter, itertools.cycle, forever])
def test_a_second_loader_in_the_loss_is_named(make):
    others = make(torch.utils.data.DataLoader(DATA))
    with pytest.raises(tg.UsageError, match="others is an iterator"):
        train(loss=lambda model, x: squares(model, x + next(others)))


def test_an_average_outside_of_state_is_named_also_if_it_begins_late():
    model = nn.Linear(3, 3)
    average = torch.optim.swa_utils.AveragedModel(model)
    with pytest.raises(tg.UsageError, match=r"average is changed after a step.* Pass it in state="):
        train(model, after_step=lambda trainer: trainer.step > 9 and average.update_parameters(model))


def test_an_average_that_only_a_hook_of_a_library_refers_to_is_named():
    library = {"__name__": "json"}
    exec("def attach(self, model): return lambda *_: self.update_parameters(model)", library)
    model = nn.Linear(3, 3)
    with pytest.raises(tg.UsageError, match="the AveragedModel object is changed after a step"):
        train(model, after_step=library["attach"](torch.optim.swa_utils.AveragedModel(model), model))


def unused_mean(self, x):
    running_mean(self, x)
    return x


def test_a_buffer_that_follows_the_samples_of_each_task_is_refused_if_the_gradient_depends_on_it(caplog):
    used, unused = Layer(running_mean), Layer(unused_mean)
    for model in used, unused:
        model.register_buffer("table", vars(model).pop("table"))
    with pytest.raises(tg.UsageError, match=r"statistic of earlier samples in the buffers model\.table"):
        train(used, batch_size=4)  # as many samples in a task as the table has rows
    assert train(unused, batch_size=4) == 0
    assert "updates the buffers model.table from its samples" in caplog.text


def test_an_embedding_that_renormalizes_its_rows_is_named():
    with pytest.raises(tg.UsageError, match="because of max_norm=1"):
        train(nn.Embedding(32, 2, max_norm=1), data=range(32))


@pytest.mark.parametrize("use", [lambda one: one.state.clear(), lambda one: setattr(one, "state", {})])
def test_the_state_of_a_divided_optimizer_is_refused_instead_of_looking_empty(use):
    model = nn.Linear(3, 100_000)  # large enough to be divided by default
    optimizer = torch.optim.Adam(model.parameters())
    with pytest.raises(tg.UsageError, match="shard_optimizer=False"):
        tg.Trainer(
            model, optimizer, DATA, squares, batch_size=8, tasks=2, steps=1, after_step=lambda _: use(optimizer)
        ).start()


def test_a_hook_that_clips_the_gradient_of_a_parameter_is_refused_and_a_mask_is_not(caplog):
    model = nn.Linear(3, 3)
    model.weight.register_hook(torch.tril)
    assert train(model) == 0 and not caplog.text
    model.bias.register_hook(lambda gradient: gradient.clamp(-100, 100))
    with pytest.raises(tg.UsageError, match=r"hooks of model\.bias get the gradient of each micro-batch"):
        train(model)


class Patience:
    def __init__(self):
        self.best, self.waited = None, 0

    def __call__(self, loss):
        if self.best is None or loss < self.best:
            self.best, self.waited = loss, 0
        else:
            self.waited += 1
        return self.waited > 50


def callbacks(model):
    """Return functions for ``after_step``, which change `kept`."""
    kept = SimpleNamespace(patience=Patience(), losses=[], best=math.inf, last={}, calls=0, phase=0, time=0.0)

    def patience(trainer):
        if kept.patience(trainer.metrics["loss"]):
            trainer.stop()

    def plateau(trainer):
        kept.losses.append(trainer.metrics["loss"])
        if len(kept.losses) < 50 or kept.losses[-1] < min(kept.losses[:-1]):
            return
        trainer.stop()

    def best_weights(trainer):
        if trainer.metrics["loss"] < kept.best:
            kept.best = trainer.metrics["loss"]
            trainer.on_commit(id, model.state_dict())

    @torch.no_grad()
    def unfreezing(trainer):
        kept.calls += 1
        for parameter in model.parameters():
            parameter.requires_grad = kept.calls > 0

    def history(trainer):
        kept.losses.append(trainer.metrics["loss"])
        kept.last.update(trainer.metrics)
        if kept.losses[-1] < 0 or kept.last["loss"] < 0:
            trainer.stop()

    def record(trainer):
        if trainer.metrics["loss"] < kept.best:
            kept.best = trainer.metrics["loss"]
            trainer.log(best=kept.best)
        if kept.best < 0:
            trainer.stop()

    def phase(trainer):
        if trainer.step // 5 != kept.phase:
            kept.phase = trainer.step // 5
            model.bias.requires_grad_(kept.phase > 0)

    def timer(trainer):
        if time.time() - kept.time > 600:
            kept.time = time.time()
            trainer.on_commit(id, model.state_dict())

    return locals()


@pytest.mark.parametrize("name", ["patience", "plateau", "best_weights", "unfreezing"])
def test_a_variable_with_which_after_step_steers_the_training_must_be_in_state(name, caplog):
    found = callbacks(model := nn.Linear(3, 3))
    with pytest.raises(tg.UsageError, match=r"NOT PROTECTED.* kept\..* is changed after a step.* in state="):
        train(model, after_step=found[name])
    assert train(model, after_step=found[name], state={"kept": found["kept"]}) == 0
    assert not caplog.text


@pytest.mark.parametrize("name", ["history", "record", "phase", "timer"])
def test_any_other_variable_of_after_step_is_a_question_and_ends_no_job(name, caplog):
    model = nn.Linear(3, 3)
    assert train(model, after_step=callbacks(model)[name]) == 0
    assert caplog.text.count("kept changes during training") == 1


def test_a_change_after_the_last_step_ends_no_job():
    best = copy.deepcopy(model := nn.Linear(3, 3))
    assert train(model, after_step=lambda trainer: trainer.step == 12 and best.load_state_dict(model.state_dict())) == 0


def noisy(criterion):
    return lambda model, x: criterion(model(x + np.random.normal()), x)


@pytest.mark.parametrize(
    ("criterion", "advice"),
    [
        (lambda y, x: cross_entropy(y, torch.where(x[:, 0] > 1.5, -100, 1)), "return its weight"),
        (lambda y, x: cross_entropy(y, (x[:, 0] > 1).long(), torch.tensor([1.0, 9, 1])), "return its weight"),
        (lambda y, x: mse_loss(y, x, reduction="sum"), "returns a sum"),
        (lambda y, x: mse_loss(y, x, reduction="sum") + y.mean(), "do not add up"),
    ],
)
def test_a_criterion_that_is_no_mean_over_samples_is_refused_even_if_noise_defeats_the_test(criterion, advice):
    with pytest.raises(tg.UsageError, match=advice):
        train(loss=noisy(criterion), batch_size=7)


@pytest.mark.parametrize(
    "criterion",
    [lambda y, x: mse_loss(y, x, reduction="sum") / len(x), lambda y, x: cross_entropy(y, (x[:, 0] > 1).long())],
)
def test_a_noisy_loss_that_is_a_mean_passes_in_silence(criterion, caplog):
    assert train(loss=noisy(criterion), batch_size=7) == 0
    assert not caplog.messages


def test_a_job_without_any_gradient_fails():
    with pytest.raises(tg.UsageError, match="no parameter got a gradient in any step"):
        train(loss=lambda model, x: squares(model, x).detach())


def test_dropout_that_is_off_is_named_and_a_frozen_batch_norm_stays_frozen(caplog):
    model = nn.Sequential(nn.BatchNorm1d(3).eval(), nn.Sequential(nn.Dropout(), nn.Linear(3, 3)).eval())
    assert train(model, eval_data=DATA) == 0
    assert "model.1 is trained in evaluation mode" in caplog.text
    assert model.training and model[0].num_batches_tracked == 0


@pytest.mark.parametrize("shards", [True, False])
def test_weights_that_become_nan_end_the_job_and_reach_no_checkpoint(tmp_path, caplog, shards):
    def loss(model, x):
        return squares(model, x) * (math.nan if x.max() == DATA.max() else 1)

    assert train(loss=loss, shuffle=False, checkpoint=tmp_path, checkpoint_every=1, shard_optimizer=shards) == 1
    assert "step 4 makes model.bias NaN" in caplog.text
    assert tg.load_checkpoint(tmp_path)[0]["training.model"]["weight"].isfinite().all()


DIVERGING = """
import torch, taskgraph as tg
model = torch.nn.Linear(2, 1)
optimizer, loss = torch.optim.SGD(model.parameters(), 1e30), lambda model, x: model(x).square().mean()
status = tg.Trainer(model, optimizer, torch.ones(4, 2), loss, batch_size=2, tasks=1, steps=9).start()
"""


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(("after", "status"), [("", 1), ("if status: print('skipped')", 0)])
def test_a_script_that_ignores_a_diverged_training_fails(tmp_path, after, status):
    (tmp_path / "train.py").write_text(DIVERGING + after)
    done = alone(tmp_path, "train.py")
    assert done.returncode == status and "NaN" in done.stderr, done


@pytest.mark.parametrize("wanted", [True, False])
def test_kernels_are_deterministic_only_during_the_job(wanted):
    seen = tg.scratch(set())
    train(after_step=lambda _: seen.add(torch.is_deterministic_algorithms_warn_only_enabled()), deterministic=wanted)
    assert seen == {wanted}
    assert not torch.are_deterministic_algorithms_enabled()


def test_ranks_that_share_a_device_are_told_only_if_another_is_idle():
    def advice(*numbers):
        return advice_on_devices([DeviceUse("a", (), 2, f"cuda:{number}") for number in numbers])

    assert "2 ranks on a train on cuda:0" in advice(0, 0)[0]
    assert not advice(0) and not advice(0, 1, 0)


def recurrent(model, x):
    hidden = model(x, model.hidden.clone())
    model.hidden.copy_(hidden.detach())
    return (hidden - x).square().mean()


def test_a_hidden_state_in_a_buffer_equals_the_plain_loop_and_raises_no_alarm(caplog):
    model = nn.GRUCell(3, 3)
    plain = copy.deepcopy(model)
    model.register_buffer("hidden", torch.zeros(4, 3))
    plain.register_buffer("hidden", torch.zeros(8, 3))
    for batch in DATA.split(8):
        plain.zero_grad()
        recurrent(plain, batch).backward()
        torch.optim.SGD(plain.parameters(), 0.05).step()
    assert train(model, recurrent, shuffle=False, steps=4) == 0
    torch.testing.assert_close(model.weight_hh, plain.weight_hh)
    assert not caplog.text


def test_a_buffer_that_is_not_persistent_is_told_so():
    model = nn.GRUCell(3, 3)
    model.register_buffer("hidden", torch.zeros(4, 3), persistent=False)
    with pytest.raises(tg.UsageError, match=r"model\.hidden .* without persistent=False"):
        train(model, recurrent)


@pytest.mark.parametrize("name", ["optimizer", "trainer.optimizer"])
def test_an_optimizer_that_is_replaced_after_a_step_is_refused(name):
    model = nn.Linear(3, 3)
    optimizer = torch.optim.Adam(model.parameters())

    def switch(trainer):
        nonlocal optimizer
        optimizer = torch.optim.SGD(model.parameters())
        if name == "trainer.optimizer":
            trainer.optimizer = optimizer

    with pytest.raises(tg.UsageError, match=f"assigning {name} has no effect"):
        tg.Trainer(model, optimizer, DATA, squares, batch_size=8, tasks=2, steps=2, after_step=switch).start()


def test_an_optimizer_that_needs_a_closure_is_pointed_to_steps():
    class Searching(torch.optim.SGD):
        def step(self, closure=None):
            closure()

    model = nn.Linear(3, 3)
    with pytest.raises(TypeError, match=r"If Searching needs one, protect your own loop with tg\.steps"):
        tg.Trainer(model, Searching(model.parameters()), DATA, squares, batch_size=8, tasks=2, steps=1).start()


def test_a_generator_behind_a_keyword_default_and_a_wrapper_of_a_library_is_named():
    def loss(model, x, *, noise=NOISE):
        return squares(model, x + noise.normal())

    library = {"__name__": "json"}
    exec("def wrap(function): return lambda *arguments: function(*arguments)", library)
    with pytest.raises(tg.UsageError, match=r"noise.* is a random number generator"):
        train(loss=library["wrap"](loss))


class Episode:
    pass


@pytest.mark.parametrize("is_watched", [False, True])
def test_a_step_may_not_drop_a_first_object_whose_end_a_weak_set_would_see(is_watched, tmp_path):
    replay = SimpleNamespace(episodes=[Episode() for _ in range(12)])
    replay.alive = weakref.WeakSet(replay.episodes if is_watched else ())
    options = {"state": {"replay": replay}, "after_step": lambda trainer: replay.episodes.clear()}
    if is_watched:
        with pytest.raises(tg.UsageError, match=r"episodes\[0\] is dropped by a step.* create it in the first step"):
            train(checkpoint=tmp_path, name="dropping", **options)
    else:
        assert train(checkpoint=tmp_path, name="dropping", **options) == 0
