"""A regression whose optimizer only a closure holds, with shuffling, a schedule, metrics and early stopping."""

import numpy as np
import torch
from ignite.engine import Events, create_supervised_evaluator, create_supervised_trainer
from ignite.handlers import EarlyStopping, LinearCyclicalScheduler, ModelCheckpoint
from ignite.metrics import Loss, RunningAverage
from torch.utils.data import DataLoader, TensorDataset

import taskgraph as tg  # added


class Noisy(TensorDataset):
    def __init__(self, *tensors):
        super().__init__(*tensors)
        self.rng = np.random.default_rng(0)

    def __getitem__(self, at):
        x, y = super().__getitem__(at)
        return x + self.rng.normal(0, 0.01), y


def make_trainer(model):
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
    trainer = create_supervised_trainer(model, optimizer, torch.nn.MSELoss())
    trainer.add_event_handler(Events.ITERATION_STARTED, LinearCyclicalScheduler(optimizer, "lr", 0.01, 0.001, 10))
    return trainer


torch.manual_seed(0)
x = torch.randn(36, 8)
y = x.sum(1, keepdim=True)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.1), torch.nn.Linear(16, 1))
trainer, losses = make_trainer(model), []
RunningAverage(output_transform=float).attach(trainer, "mean")
evaluator = create_supervised_evaluator(model, {"loss": Loss(torch.nn.MSELoss())})
evaluator.add_event_handler(Events.COMPLETED, EarlyStopping(4, lambda engine: 0, trainer))
trainer.add_event_handler(Events.EPOCH_COMPLETED, ModelCheckpoint("models", require_empty=False), {"model": model})


@trainer.on(Events.EPOCH_COMPLETED | Events.COMPLETED)
def evaluate(engine):
    losses.append((engine.state.metrics["mean"], evaluator.run([(x[28:], y[28:])]).metrics["loss"]))


tg.protect(trainer)  # added
trainer.run(DataLoader(Noisy(x[:28], y[:28]), 4, shuffle=True), max_epochs=20)
print("RESULT", trainer.state.iteration, losses, [one.sum().item() for one in model.parameters()])
