"""Train a small convolutional network with BatchNorm on handwritten digits.

    taskgraph run -n 2 digits.py

The weights have the same bits on one to four ranks. Needs torch and scikit-learn, which has the UCI digits.
"""

import sys

import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import TensorDataset

import taskgraph as tg


def loss(model, batch):
    images, labels = batch
    return nn.functional.cross_entropy(model(images), labels)


def metrics(model, batch):
    images, labels = batch
    return {"accuracy": (model(images).argmax(1) == labels).float().mean()}


def block(ins, outs):
    return nn.Sequential(nn.Conv2d(ins, outs, 3, padding=1), nn.BatchNorm2d(outs), nn.ReLU(), nn.MaxPool2d(2))


digits = load_digits()
images, labels = torch.tensor(digits.images / 16).float().unsqueeze(1), torch.tensor(digits.target)
train, held = TensorDataset(images[300:], labels[300:]), TensorDataset(images[:300], labels[:300])

torch.manual_seed(0)
model = nn.Sequential(block(1, 32), block(32, 64), nn.Flatten(), nn.Dropout(0.2), nn.Linear(256, 10))
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)

trainer = tg.Trainer(model, optimizer, train, loss, batch_size=64, tasks=4, passes=4, eval_data=held, metrics=metrics)
status = trainer.start()
if trainer.is_main:
    torch.save(model.state_dict(), "digits.pt")
    print(f"accuracy {metrics(model.eval(), held.tensors)['accuracy']:.3f}")
sys.exit(status)
