"""PyTorch's models, optimizers, loaders and generator are state of a task like any other."""

from __future__ import annotations

import pytest
import torch

import taskgraph as tg
from tests.helpers.graph_programs import Program, wrong_after_kill, wrong_after_resume

pytestmark = pytest.mark.usefixtures("in_own_folder")

TOP = """
    import torch
    from torch import nn
    from torch.utils.data import DataLoader, TensorDataset

    def learn(model, optimizer, x):
        optimizer.zero_grad()
        loss = (model(x) - 1).square().mean()
        loss.backward()
        optimizer.step()
        return loss
"""


def program(init, step, top=""):
    return Program("torch.manual_seed(self.id)", step, TOP).with_line(init).with_top(top)


PROGRAMS = {
    "tensors": program(
        "self.a, self.b = torch.ones(3), torch.ones(2000)",
        "self.a += 1; self.b = self.b * self.a[0]; return self.b[0].item()",
    ),
    "protected tensor": program(
        "self.x = framework.protect('x', torch.zeros(3))", "return self.x.add_(0.5).sum().item()"
    ),
    "tensor over an array": program(
        "self.a = np.zeros(9000); self.t = torch.from_numpy(self.a)", "self.t += 1; return self.a[5]"
    ),
    "bfloat16": program("self.x = torch.ones(9000, dtype=torch.bfloat16)", "self.x *= 1.1; return self.x[0].item()"),
    "generator": program("", "return torch.randn(()).item()"),
    "dropout, batch norm, Adam and a schedule": program(
        "self.model = nn.Sequential(nn.Linear(4, 64), nn.BatchNorm1d(64), nn.Dropout(), nn.Linear(64, 32))\n"
        "self.optimizer = torch.optim.Adam(self.model.parameters())\n"
        "self.schedule = torch.optim.lr_scheduler.StepLR(self.optimizer, 3, 0.5)",
        "self.loss = learn(self.model, self.optimizer, torch.eye(4)); self.schedule.step()\n"
        "return self.loss.item() + self.model[1].running_mean.sum().item()",
    ),
    "only the model is protected": program(
        "self.model = framework.protect('model', nn.Linear(4, 4))\n"
        "self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1, 0.9)",
        "return learn(self.model, self.optimizer, torch.eye(4)).item()",
    ),
    "accumulated gradients": program(
        "self.model = nn.Linear(4, 1)", "self.model(torch.eye(4)).sum().backward(); return self.model.bias.grad.item()"
    ),
    "layer that is released late": program(
        "self.model = nn.Sequential(nn.Linear(4, 2000).requires_grad_(False), nn.Linear(2000, 1))\n"
        "self.optimizer = torch.optim.SGD(self.model[1].parameters(), 1e-4, 0.9)",
        "if epoch == LATE: self.optimizer = torch.optim.SGD(self.model.requires_grad_().parameters(), 1e-4, 0.9)\n"
        "return learn(self.model, self.optimizer, torch.eye(4)).item()",
    ),
    "copy of the best model": program(
        "self.model, self.best = nn.Linear(4, 1), None",
        "learn(self.model, torch.optim.SGD(self.model.parameters(), 0.1), torch.eye(4))\n"
        "if epoch % 4 == 0: self.best = copy.deepcopy(self.model)\nreturn self.best.bias.item()",
    ),
    "shuffling loader": program(
        "self.loader = DataLoader(TensorDataset(torch.randn(9000)), 3000, shuffle=True)",
        "if epoch % 3 == 0: self.batches = iter(self.loader)\nreturn next(self.batches)[0].sum().item()",
    ),
    "frozen model of the driver": program(
        "",
        "return FROZEN(torch.ones(4) * epoch).item()",
        "FROZEN = nn.Linear(4, 1).eval(); nn.init.ones_(FROZEN.weight); nn.init.ones_(FROZEN.bias)",
    ),
    "shared work model": program(
        "self.weights = copy.deepcopy(nn.Linear(4, 1).state_dict())",
        "WORK.load_state_dict(self.weights)\n"
        "loss = learn(WORK, torch.optim.SGD(WORK.parameters(), 0.1), torch.eye(4))\n"
        "self.weights = copy.deepcopy(WORK.state_dict()); return loss.item()",
        "WORK = tg.scratch(nn.Linear(4, 1))",
    ),
}


@pytest.mark.parametrize("name", PROGRAMS)
def test_a_task_that_is_built_anew_after_each_epoch_has_the_plain_result(name, caplog):
    assert (PROGRAMS[name].rehearsed(), caplog.messages) == (PROGRAMS[name].plain(), [])


def test_a_job_that_resumes_has_the_plain_result(caplog):
    assert (wrong_after_resume(PROGRAMS), caplog.messages) == ([], [])


@pytest.mark.soak
def test_survivors_and_heirs_have_the_plain_result_after_a_kill(mpirun):
    assert wrong_after_kill(PROGRAMS, mpirun) == []


def test_weights_without_a_seed_stay_the_same():
    unseeded = Program("self.x = nn.Linear(100, 100)", "return self.x.weight.sum().item()", TOP)
    assert [len(set(one)) for one in unseeded.resumed()] == [1, 1]


def test_training_a_model_of_the_driver_is_an_error():
    with pytest.raises(tg.UsageError, match=r"has changed \S*WORK, .* write tg\.scratch\(\S*WORK\)"):
        PROGRAMS["shared work model"].edited("tg.scratch", "").run()


def test_protect_returns_a_tensor_itself():
    tensor = torch.zeros(3)
    assert tg.Framework(0, 1, True, print).protect("x", tensor) is tensor


def test_a_checkpoint_shows_tensors_with_their_type():
    PROGRAMS["bfloat16"].stop()
    saved = tg.load_checkpoint("saved")[0]["x"]
    assert (saved.dtype, saved[0].item()) == (torch.bfloat16, PROGRAMS["bfloat16"].plain()[0][6])
