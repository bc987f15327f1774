"""Classify handwritten digits with DistributedDataParallel: a loader with workers, a scheduler, and evaluation.

Usage: torchrun --nproc-per-node 2 ddp.py
"""

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

EPOCHS = 6


def accuracy(model, images, labels):
    model.eval()
    with torch.no_grad():
        return (model(images).argmax(1) == labels).float().mean().item()


def main():
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    digits = load_digits()
    images, labels = torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)
    train = TensorDataset(images[:1500], labels[:1500])
    sampler = DistributedSampler(train)
    loader = DataLoader(train, batch_size=16, sampler=sampler, num_workers=1)

    layers = nn.Sequential(nn.Linear(64, 128), nn.BatchNorm1d(128), nn.ReLU(), nn.Dropout(0.2), nn.Linear(128, 10))
    model = DistributedDataParallel(layers)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, EPOCHS)

    history = []
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        model.train()
        total = 0.0
        for batch, wanted in loader:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(batch), wanted)
            loss.backward()
            optimizer.step()
            total += loss.item()
        scheduler.step()
        history.append((total / len(loader), accuracy(layers, images[1500:], labels[1500:])))

    if dist.get_rank() == 0:
        for epoch, (loss, right) in enumerate(history):
            print(f"epoch {epoch}: loss {loss:.12f}, accuracy {right:.3f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
