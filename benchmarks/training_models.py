"""The models of `training.py`."""

import time
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import nn
from torch.utils.data import TensorDataset


def classify(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


class Workload(NamedTuple):
    model: nn.Module
    data: TensorDataset
    micro_batch: int
    loss: Callable = classify
    workers: int = 0
    is_sparse: bool = False

    def trained(self):
        return [parameter for parameter in self.model.parameters() if parameter.requires_grad]

    def optimizer(self, parameters):
        return torch.optim.SGD(parameters, 0.01) if self.is_sparse else torch.optim.AdamW(parameters, 1e-4, fused=True)


class Samples(TensorDataset):
    """Inputs with random labels. As a subclass it is read sample by sample, by the trainer too."""

    def __init__(self, inputs, delay_s=0.0):
        super().__init__(inputs, torch.randint(10, inputs.shape[:1]))
        self.delay_s = delay_s

    def __getitem__(self, index):
        if self.delay_s:
            time.sleep(self.delay_s)
        return self.tensors[0][index], self.tensors[1][index]


def mlp():
    hidden = [layer for width in (64, 256) for layer in (nn.Linear(width, 256), nn.ReLU())]
    return Workload(nn.Sequential(*hidden, nn.Linear(256, 10)), Samples(torch.randn(1 << 16, 64)), 64)


def convolutions(delay_s=0.0):
    model = nn.Sequential()
    for channels in [3] + 19 * [32]:
        model.extend([nn.Conv2d(channels, 32, 3, padding=1), nn.BatchNorm2d(32), nn.ReLU()])
    model.extend([nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(32, 10)])
    return Workload(model, Samples(torch.randn(1 << 13, 3, 16, 16), delay_s), 16)


def files():
    return convolutions(0.004)._replace(workers=2)


def frozen():
    body = [layer for _ in range(24) for layer in (nn.Linear(2048, 2048).requires_grad_(False), nn.GELU())]
    return Workload(nn.Sequential(*body, nn.Linear(2048, 10)), Samples(torch.randn(1 << 13, 2048)), 16)


def sparse():
    table = nn.EmbeddingBag(500_000, 64, sparse=True)
    rows = torch.randint(table.num_embeddings, (1 << 16, 20))
    return Workload(nn.Sequential(table, nn.Linear(64, 10)), Samples(rows), 64, is_sparse=True)


def distilgpt2():
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2").train()
    tokens = Samples(torch.randint(model.config.vocab_size, (1 << 10, 64)))
    return Workload(model, tokens, 2, lambda model, batch: model(batch[0], labels=batch[0]).loss)
