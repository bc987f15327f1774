"""`resume="changed"` does what a plain loop would with that edit, and the trials of a sweep stay apart."""

import linecache
import os
import re
import signal
import sys
import weakref
from unittest import mock

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

import taskgraph as tg
from taskgraph.core.protocol.ending import STOPPED_EARLY
from taskgraph.training import gradients, handover, tensors
from tests.helpers.program_runs import end_program

DATA = torch.linspace(-1, 2, 60).double().sin().view(12, 5)
SCHEDULES = {
    "none": lambda optimizer, steps: None,
    "cosine": lr_scheduler.CosineAnnealingLR,
    "lambda": lambda optimizer, steps: lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps),
    "cycle": lambda optimizer, steps: lr_scheduler.OneCycleLR(optimizer, optimizer.defaults["lr"], steps + 1),
}


@pytest.fixture(autouse=True)
def own_command(monkeypatch):
    monkeypatch.setattr(sys, "orig_argv", ["python", "train.py"])


def new_program(*arguments):
    """Go on as a new run of the script would."""
    end_program()
    sys.orig_argv[2:] = map(repr, arguments)


def loss(model, x):
    return (model(x) - x.cos()).square().mean()


class Script:
    def __init__(
        self, lr=0.02, steps=10, schedule="none", slope=0.1, frozen=(), order=1, decay=0.0, width=7, **options
    ):
        torch.manual_seed(0)
        self.arguments = lr, steps, schedule, slope, frozen, order, decay, width
        self.model = nn.Sequential(nn.Linear(5, width), nn.LeakyReLU(slope), nn.Linear(width, 5)).double()
        self.model.checksum = hash(os.urandom(8)) | 1 << 60  # no edit; transformers keeps such a hash
        for layer in frozen:
            self.model[layer].requires_grad_(False)
        trained = [one for one in self.model.parameters() if one.requires_grad][::order]
        self.optimizer = torch.optim.AdamW(trained, lr, weight_decay=decay)
        self.schedule, self.steps, self.options = SCHEDULES[schedule](self.optimizer, steps), steps, options

    def train(self, folder, stop_at=None, *, is_new_program=True, **options):
        if is_new_program:
            new_program(*self.arguments)
        stops = tg.scratch([stop_at])
        made = self.made = tg.scratch([])

        def after_step(trainer):
            made.append(trainer.step)
            if trainer.step in stops:
                os.kill(os.getpid(), signal.SIGUSR1)

        options = (
            {"batch_size": 12, "tasks": 3, "schedule": self.schedule, "steps": self.steps} | self.options | options
        )
        options.setdefault("shard_optimizer", True)
        trainer = tg.Trainer(
            self.model, self.optimizer, DATA, loss, after_step=after_step, checkpoint=folder, **options
        )
        assert trainer.start() == (STOPPED_EARLY if stop_at else 0)
        return self

    def loop(self, steps, *, learns=True):
        for _ in range(steps):
            self.model.zero_grad()
            if learns:
                loss(self.model, DATA).backward()
            self.optimizer.step()
            if self.schedule:
                self.schedule.step()
        return self

    def continuing(self, earlier, step):
        self.loop(step, learns=False).model.load_state_dict(earlier.loop(step).model.state_dict())
        for own, other in zip(self.model.parameters(), earlier.model.parameters(), strict=True):
            self.optimizer.state[own] = earlier.optimizer.state[other]
        return self.loop(self.steps - step)


@pytest.mark.parametrize(("first", "version", "second"), [("C", 5, "F"), ("F", 5, "C"), ("F", 4, "F")])
def test_equal_data_is_resumed_in_any_order_and_stored_digests_keep_their_meaning(tmp_path, first, version, second):
    def train(order, stop_at=None):
        with mock.patch(f"{__name__}.DATA", torch.from_numpy(DATA.numpy().copy(order))):
            return Script(steps=4).train(tmp_path, stop_at, resume="require" if stop_at is None else "never")

    with (
        mock.patch("taskgraph.training.objective.STORED_VERSIONS", (version, 4)),
        mock.patch("taskgraph.training.definition.STORED_VERSIONS", (version, 4)),
    ):
        train(first, stop_at=2)
    assert train(second).made[0] > 2


def assert_same(one, other):
    torch.testing.assert_close(one.model.state_dict(), other.model.state_dict(), rtol=0, atol=1e-10)


@pytest.mark.parametrize(
    ("first", "edit", "message"),
    [
        ({}, {"lr": 0.005}, "optimizer.param_groups[0]['lr']: 0.02 -> 0.005"),
        ({"schedule": "cosine"}, {"decay": 0.5}, "['weight_decay']: 0.0 -> 0.5"),
        ({"schedule": "cosine"}, {"lr": 0.005, "steps": 14}, "schedule.T_max: 10 -> 14"),
        ({"schedule": "lambda"}, {"steps": 16}, "steps: 10 -> 16; so the learning rate is now 0.015"),
        ({"schedule": "cycle"}, {"lr": 0.05, "steps": 14}, "['max_lr']: 0.02 -> 0.05"),
        ({"schedule": "lambda"}, {"schedule": "cosine"}, "LambdaLR -> CosineAnnealingLR"),
        ({"schedule": "cosine"}, {"schedule": "none"}, "schedule is removed"),
        ({}, {"schedule": "cosine"}, "schedule: new"),
        ({}, {"slope": 0.5}, "model.1.negative_slope: 0.1 -> 0.5"),
        ({}, {"frozen": [0]}, "model.0.bias.requires_grad: True -> False"),
        ({"frozen": [0]}, {"frozen": []}, "model.0.bias.requires_grad: False -> True"),
        ({}, {"tasks": 5}, "5 tasks instead of 3"),
        ({}, {"tasks": 2}, "2 tasks instead of 3"),
        ({}, {"order": -1}, None),
        ({"shard_optimizer": False}, {"order": -1}, None),
        ({"shard_optimizer": False}, {"shard_optimizer": True}, None),
        ({}, {"shard_optimizer": False}, None),
    ],
)
def test_an_edit_applies_from_the_step_of_the_checkpoint_and_is_listed(tmp_path, caplog, first, edit, message):
    Script(**first).train(tmp_path, stop_at=4)
    Script(**first | edit).train(tmp_path, stop_at=7, resume="changed")
    assert message in caplog.text if message else "resumes after" not in caplog.text
    caplog.clear()
    assert_same(Script(**first | edit).train(tmp_path), Script(**first | edit).continuing(Script(**first), 4))
    assert "resumes after" not in caplog.text


def test_an_edited_rate_keeps_the_reductions_of_a_plateau(tmp_path, caplog):
    for lr, stop_at in (0.02, 3), (0.2, None):
        script = Script(lr, steps=4)
        plateau = lr_scheduler.ReduceLROnPlateau(script.optimizer, factor=0.5, patience=0)
        script.train(
            tmp_path, stop_at, schedule=plateau, eval_data=DATA, metrics=lambda model, x: 1.0, resume="changed"
        )
    assert "that training applied, so it is now 0.05" in caplog.text
    assert script.optimizer.param_groups[0]["lr"] == pytest.approx(0.025)


@pytest.mark.parametrize(
    ("edit", "message"),
    [({"width": 8, "resume": "changed"}, r"model.0.weight is .*\[8, 5\]"), ({"tasks": 4}, "changed")],
)
def test_an_edit_that_does_not_fit_is_refused_and_the_checkpoint_stays(tmp_path, edit, message):
    Script().train(tmp_path, stop_at=4)
    with pytest.raises(tg.UsageError, match=message):
        Script(**edit).train(tmp_path)
    assert Script().train(tmp_path).made[0] == 5


@pytest.mark.parametrize("edit", [{"resume": "changed"}, {"lr": 0.005, "resume": "changed"}])
def test_a_finished_job_goes_on_with_a_longer_schedule_and_with_another_rate_on_request(tmp_path, edit):
    Script(schedule="cosine").train(tmp_path)
    edit = edit | {"schedule": "cosine", "steps": 15}
    assert_same(Script(**edit).train(tmp_path), Script(**edit).continuing(Script(schedule="cosine"), 10))


def test_otherwise_a_job_with_another_rate_starts_afresh_and_keeps_the_old_checkpoint(tmp_path, caplog):
    old = Script().train(tmp_path)
    assert_same(Script(0.005, 15).train(tmp_path), Script(0.005).loop(15))
    assert "optimizer.param_groups[0]['lr'] had another value" in caplog.text and "resume='changed'" in caplog.text
    torch.testing.assert_close(
        tg.load_checkpoint(tmp_path / "training")[0]["training.model"], dict(old.model.state_dict())
    )


def test_a_sweep_that_skips_trials_gives_each_checkpoint_to_its_own(tmp_path):
    Script(0.3).train(tmp_path, stop_at=2)  # it is given up, as after a divergence
    assert Script(0.1).train(tmp_path, is_new_program=False).made[0] == 1
    Script(0.01).train(tmp_path, stop_at=4, is_new_program=False)

    assert Script(0.02).train(tmp_path).made[0] == 1
    resumed = Script(0.01).train(tmp_path, is_new_program=False)
    assert resumed.made[0] == 5
    assert_same(resumed, Script(0.01).loop(10))
    assert_same(Script(0.001).train(tmp_path, is_new_program=False), Script(0.001).loop(10))


def test_another_attempt_with_the_same_objects_resumes(tmp_path):
    script = Script(schedule="cosine").train(tmp_path, stop_at=4).train(tmp_path, is_new_program=False)
    assert script.made[0] == 5
    assert_same(script, Script(schedule="cosine").loop(10))


def test_a_second_trainer_warns_only_if_it_repeats_the_order(caplog):
    script = Script().train(None).train(None, seed=1)
    assert not caplog.text
    assert_same(script.train(None, seed=1), Script().loop(30))
    assert "same seed=1" in caplog.text


def test_an_optimizer_that_does_not_fit_into_memory_is_named_and_the_next_trainer_refuses_it(caplog, monkeypatch):
    monkeypatch.setattr(handover, "available_memory", lambda: 100)
    script = Script().train(None)
    assert not script.optimizer.state and "optimizer.state stays empty" in caplog.text
    with pytest.raises(tg.UsageError, match="starts without the state"):
        script.train(None, seed=1)


def test_the_gradient_is_freed_before_the_state_of_the_optimizer_is_joined(monkeypatch):
    buffers, are_freed = [], []

    def allocate(*arguments):
        buffers.append(weakref.ref(array := tensors.host_zeros(*arguments)))
        return array

    monkeypatch.setattr(gradients, "host_zeros", allocate)
    monkeypatch.setattr(handover, "return_to_optimizers", lambda *_: are_freed.extend(one() is None for one in buffers))
    Script().train(None)
    assert are_freed == [True]


def test_the_slices_of_the_tasks_are_freed_before_their_copies_are_joined(monkeypatch):
    originals, are_freed, part_of = [], [], handover.Handover.part_of

    def note_slices(self, task, slices):
        originals.extend(weakref.ref(tensor) for state in slices.values() for tensor in state.values())
        return part_of(self, task, slices)

    def join(*_):
        are_freed.extend(one() is None for one in originals)

    monkeypatch.setattr(handover.Handover, "part_of", note_slices)
    monkeypatch.setattr(handover, "return_to_optimizers", join)
    Script().train(None)
    assert set(are_freed) == {True}


def test_a_stop_and_a_resume_are_reported_in_steps(tmp_path, capfd):
    Script().train(tmp_path, stop_at=4)
    Script().train(tmp_path)
    said = capfd.readouterr().err
    assert "to resume at step 4" in said and "goes on at step 4" in said


def trial(folder, criterion, activation, steps):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 5), activation()).double()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    options = {"steps": steps, "schedule": lr_scheduler.CosineAnnealingLR(optimizer, steps), "checkpoint": folder}
    tg.Trainer(model, optimizer, DATA, lambda net, x: criterion(net(x), x), batch_size=6, tasks=2, **options).start()
    return model[0].weight.tolist()


@pytest.mark.soak_except(2)
@pytest.mark.parametrize("skips_finished", [False, True])
@pytest.mark.parametrize("second", [(nn.L1Loss(), nn.Tanh), (nn.MSELoss(), nn.Sigmoid)])
def test_a_longer_trial_with_another_loss_or_activation_starts_afresh(tmp_path, second, skips_finished):
    trial(tmp_path, nn.MSELoss(), nn.Tanh, 2)
    if skips_finished:
        new_program()
    assert trial(tmp_path, *second, 4) == trial(None, *second, 4)


TRIAL = """
import argparse, functools, os, time, torch, taskgraph as tg
torch.manual_seed({seed})
args = argparse.Namespace(power={power}, passes={passes}, workers={workers})
MODE, CONFIG, LOG = {mode!r}, dict(squash={squash}), os.path.join({folder!r}, time.strftime("%Y%m%d-%H%M%S"))
WEIGHTS, STARTED = torch.tensor({weights}), time.time()

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(5, 5)
        self.args, self.repeats, self.heads = args, {repeats}, 2

    def forward(self, x):
        for _ in range(self.repeats):
            x = super().forward(x).{activation}()
        return x / self.heads

def loss(model, x, shift, scale={scale}):
    error = (model(x) - shift * x).abs() ** args.power * WEIGHTS * scale
    error = error.tanh() if CONFIG["squash"] else error
    assert trainer.step < 1000 and LOG and STARTED
    return error.mean() if MODE == "mean" else error.amax(1).mean()

class Rows(torch.utils.data.Dataset):
    def __init__(self, transform):
        self.rows, self.transform, self.args = torch.linspace(0, {last}, 90).view(18, 5), transform, args
        self.root = os.environ["SLURM_TMPDIR"] + {root!r}

    def __getitem__(self, index):
        return self.root and self.transform(self.rows[index])

def after_step(trainer, began=time.perf_counter()):
    made.append(trainer.step)
    model.bias.data.clamp_(-LIMIT, LIMIT)

model, LIMIT, total = Net(), {limit}, 2 * args.passes
optimizer, schedules = torch.optim.SGD(model.parameters(), 0.1), torch.optim.lr_scheduler
trainer = tg.Trainer(
    model, optimizer, torch.utils.data.Subset(Rows({transform}), [at for at in range(18) if at % 3 != {fold}]),
    functools.partial(loss, shift={shift}), batch_size=6, tasks=1, passes=args.passes, checkpoint={checkpoint!r},
    schedule=schedules.{schedule}, sampler={sampler}, after_step=after_step,
)
assert trainer.start() == 0
"""
FIRST_TRIAL = {"seed": 0, "power": 2, "passes": 2, "workers": 0, "mode": "mean", "squash": False, "weights": [1.0]}
FIRST_TRIAL |= {"repeats": 1, "activation": "tanh", "scale": 1, "shift": 1, "last": 1, "limit": 1.0, "fold": 0}
FIRST_TRIAL |= {"root": "/a", "transform": "torch.sin", "sampler": None, "schedule": "StepLR(optimizer, 2, 0.5)"}


def first_step_of_program(folder, **edits):
    """Run `TRIAL` as a new program, such as a sweep that has skipped its finished trials."""
    new_program(edits)
    script = {"__name__": "__main__", "made": tg.scratch([])}
    source, name = TRIAL.format(**FIRST_TRIAL | edits, folder=str(folder), checkpoint=str(folder)), "trial.py"
    # Only the source shows that no library gets the options.
    lines = mock.patch.dict(linecache.cache, {name: (len(source), None, source.splitlines(True), name)})
    with lines, mock.patch.dict(os.environ, SLURM_TMPDIR=f"/scratch/{os.urandom(4).hex()}"):
        exec(compile(source, name, "exec"), script)
    return script["made"][0]


OF_LOSS = {"power": 3, "mode": "max", "squash": True, "repeats": 2, "activation": "sin", "scale": 2, "shift": 2}
OTHER_TRIALS = {
    "model or loss": [*OF_LOSS.items(), ("weights", [2.0]), ("seed", 1)],
    "data": [("last", 2), ("fold", 1), ("root", "/b"), ("transform", "torch.cos"), ("sampler", [0, 1] * 6)],
    "schedule": [
        ("schedule", "StepLR(optimizer, 7, 0.5)"),
        ("schedule", "StepLR(optimizer, 2, 0.9)"),
        ("schedule", "CosineAnnealingLR(optimizer, total)"),
    ],
    "callbacks": [("limit", 0.1)],
}


@pytest.mark.parametrize(
    ("part", "name", "value"), [(part, *edit) for part, edits in OTHER_TRIALS.items() for edit in edits], ids=str
)
def test_a_longer_trial_does_not_continue_a_skipped_one_and_says_what_differs(tmp_path, caplog, part, name, value):
    first_step_of_program(tmp_path)
    assert first_step_of_program(tmp_path, passes=3, **{name: value}) == 1
    assert re.search(
        f"because .*({part if part == 'schedule' else ''} had another value| and was |changed)", caplog.text
    )


def test_paths_times_and_unread_options_do_not_keep_a_finished_job_from_going_on(tmp_path, caplog):
    first_step_of_program(tmp_path)
    assert first_step_of_program(tmp_path, passes=5, workers=7) == 5, caplog.text


@pytest.mark.filterwarnings("ignore:The epoch parameter in")  # SequentialLR of PyTorch 2.6 warns about its own call
@pytest.mark.soak_except(2, 3, 4)
@pytest.mark.parametrize(
    "schedule",
    [
        "CosineAnnealingLR(optimizer, total - 1)",
        "OneCycleLR(optimizer, 0.1, total + 1)",
        "MultiStepLR(optimizer, [total // 2, total * 3 // 4])",
        "LambdaLR(optimizer, functools.partial(lambda step, n: 1 - step / n, n=total))",
        "SequentialLR(optimizer, [schedules.LinearLR(optimizer), schedules.CosineAnnealingLR(optimizer, total)], [1])",
    ],
)
def test_a_schedule_that_depends_on_the_length_makes_a_longer_job_another_computation(tmp_path, caplog, schedule):
    first_step_of_program(tmp_path, schedule=schedule)
    assert first_step_of_program(tmp_path, schedule=schedule, passes=5) == 1, caplog.text


def test_a_log_uniform_value_is_not_taken_for_a_clock_reading(tmp_path):
    first_step_of_program(tmp_path, power=1.2345678)
    assert first_step_of_program(tmp_path, power=1.3456789, passes=3) == 1


def sweep(folder, grid, steps=3, stop_at=None, **options):
    """Train each item of a grid in a new program, and return the first step of each."""
    new_program(grid)
    first_steps = []
    for item in grid:
        script = Script(**{"steps": steps} | item)
        first_steps.append(script.train(folder, stop_at, is_new_program=False, **options).made[0])
    return first_steps


def test_a_callback_that_reads_the_number_of_steps_makes_a_longer_job_another_computation(tmp_path):
    for steps in 2, 4:
        new_program(steps)
        script, left = Script(), tg.scratch([])
        trainer = tg.Trainer(
            script.model, script.optimizer, DATA, loss, batch_size=12, tasks=1, steps=steps, checkpoint=tmp_path,
            after_step=lambda trainer, left=left: left.append(trainer.steps - trainer.step),
        )  # fmt: skip
        assert trainer.start() == 0 and len(left) == steps


def test_a_trial_does_not_take_an_unfinished_one_of_another_item_for_its_own(tmp_path):
    sweep(tmp_path, [{"lr": 0.1}], steps=5, stop_at=2)
    assert sweep(tmp_path, [{"lr": 0.2}], steps=5) == [1]


def test_each_trial_of_a_sweep_goes_on_when_all_get_more_steps(tmp_path):
    grid = [{"lr": 0.1}, {"lr": 0.2}]
    assert sweep(tmp_path, grid, steps=3) == [1, 1]
    assert sweep(tmp_path, grid, steps=5) == [4, 4]


@pytest.mark.parametrize(("resume", "first_step"), [("auto", 1), ("keep", 5)])
def test_a_longer_job_without_a_seed_goes_on_only_with_keep(tmp_path, monkeypatch, resume, first_step):
    monkeypatch.setenv("TASKGRAPH_RESUME", resume)
    seed = "torch.seed()"
    first_step_of_program(tmp_path, seed=seed)
    assert first_step_of_program(tmp_path, seed=seed, passes=3) == first_step


@pytest.mark.parametrize(("options", "first_step"), [({}, 1), ({"resume": "require"}, 4)])
def test_a_longer_trial_of_the_same_run_continues_only_on_request(tmp_path, options, first_step):
    Script(steps=3).train(tmp_path)
    assert Script(steps=5).train(tmp_path, is_new_program=False, **options).made[0] == first_step


def test_an_edited_buffer_is_named(tmp_path, caplog):
    for value, stop_at in (1.0, 2), (1.0, 4), (2.0, None):
        assert "saved buffers" not in caplog.text
        script = Script()
        script.arguments += (value,)
        script.model.register_buffer("temperature", torch.tensor(value))
        script.train(tmp_path, stop_at, resume="changed")
    assert "the saved buffers replace the script's new values of model.temperature" in caplog.text
    assert script.model.temperature == 1
