"""What the audit of a graph says of PyTorch's models, optimizers and generator."""

from __future__ import annotations

import pickle
import re

import pytest
import torch

import taskgraph as tg
from tests.graph.test_audit import job_with


class Learner(tg.Task):
    def __init__(self, protect, momentum, dropout):
        self.protect, self.momentum, self.dropout = protect, momentum, dropout

    def init(self, framework):
        self.model = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Dropout(self.dropout), torch.nn.BatchNorm1d(4))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1, momentum=self.momentum)
        self.parameters = list(self.model.parameters())
        self.protect(self, framework)

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.learn)

    def learn(self, ins, outs):
        self.optimizer.zero_grad()
        self.parameters[0].register_hook(lambda gradient: gradient).remove()
        self.loss = (self.model(torch.eye(4)) - torch.eye(4)).square().mean()
        self.loss.backward()
        self.optimizer.step()


def both(task, framework):
    framework.protect("model", task.model)
    framework.protect("optimizer", task.optimizer)


def only_model(task, framework):
    framework.protect("model", task.model)


def only_optimizer(task, framework):
    framework.protect("optimizer", task.optimizer)


def model_by_functions(task, framework):
    framework.protect("model", save=lambda: pickle.dumps([p.tolist() for p in task.model.parameters()]), load=print)


@pytest.mark.parametrize(
    ("protect", "momentum", "dropout", "named"),
    [
        (both, 0.9, 0.0, []),
        (both, 0.9, 0.5, ["torch"]),
        (only_model, 0.0, 0.0, []),
        (only_model, 0.9, 0.0, ["self.optimizer of task 0"]),
        (only_optimizer, 0.9, 0.0, ["self.model of task 0"]),  # the running mean is no parameter
        (model_by_functions, 0.0, 0.0, []),
        (model_by_functions, 0.9, 0.0, ["self.optimizer of task 0"]),
    ],
)
def test_only_what_a_failure_would_lose_is_named(caplog, protect, momentum, dropout, named):
    job = tg.Job("models", num_tasks=1, epochs=5, progress="off")
    job.set_task_builder(lambda task_id: Learner(protect, momentum, dropout))
    assert job.start() == 0
    assert re.findall(r"NOT PROTECTED: (.*?) is ", caplog.text) == named
    assert "cannot tell" not in caplog.text


def load(model, weights):
    model.load_state_dict(weights)


def load_by_keys(model, weights):
    model.load_state_dict(dict(zip(model.state_dict(), weights.values(), strict=True)))


def copy_each(model, weights):
    with torch.no_grad():
        for parameter, weight in zip(model.parameters(), weights.values(), strict=True):
            parameter.copy_(weight)


class Client(tg.Task):
    def __init__(self, load):
        self.load = load

    def init(self, framework):
        torch.manual_seed(0)
        self.model = torch.nn.Linear(4, 1)
        self.weights = framework.protect("weights", {"weight": torch.ones(1, 4), "bias": torch.ones(1)})

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.train)

    def train(self, ins, outs):
        self.load(self.model, self.weights)
        self.model(torch.eye(4)).square().sum().backward()
        torch.optim.SGD(self.model.parameters(), 0.1).step()
        self.model.zero_grad()


@pytest.mark.parametrize(
    ("function", "said"),
    [(load, []), (load_by_keys, []), (copy_each, ["does"]), (lambda model, weights: None, ["NOT PROTECTED:"])],
)
def test_a_model_that_a_function_overwrites_in_each_epoch_is_not_called_unprotected(caplog, function, said):
    job = tg.Job("clients", num_tasks=1, epochs=5, progress="off")
    job.set_task_builder(lambda task_id: Client(function))
    assert job.start() == 0
    assert re.findall(r"(does|NOT PROTECTED:) self.model", caplog.text) == said


def test_unseeded_weights_are_not_protected_although_they_lie_within_a_librarys_object():
    job = job_with(lambda: torch.nn.Linear(2, 2), lambda task: task.x(torch.ones(2)), strict=1)
    with pytest.raises(tg.UsageError, match="different each time that init runs"):
        job.start()
