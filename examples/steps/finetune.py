"""Fine-tune distilgpt2 on the documentation that comes with Python: FSDP2, and a loader with workers that never ends.

Usage: taskgraph run --torch -n 2 finetune.py [STEPS]
"""

import hashlib
import os
import sys
from pydoc_data.topics import topics

import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, Dataset, DistributedSampler
from transformers import AutoModelForCausalLM, AutoTokenizer

import taskgraph as tg

MODEL, LENGTH = "distilbert/distilgpt2", 32


class Passages(Dataset):
    """Passages of a text. Each begins at a random token near its place."""

    def __init__(self, text):
        self.tokens = torch.tensor(AutoTokenizer.from_pretrained(MODEL)(text, verbose=False).input_ids)

    def __len__(self):
        return len(self.tokens) // LENGTH - 1

    def __getitem__(self, index):
        start = index * LENGTH + torch.randint(LENGTH, ()).item()
        return self.tokens[start : start + LENGTH]


def forever(loader):
    while True:
        yield from loader
        loader.sampler.set_epoch(loader.sampler.epoch + 1)


def main(steps=100):
    device = "cuda" if torch.cuda.is_available() else "cpu"
    mesh = dist.init_device_mesh(device, (int(os.environ["WORLD_SIZE"]),))
    torch.manual_seed(dist.get_rank())
    passages = Passages("\n".join(topics.values()))
    sampler = DistributedSampler(passages)
    batches = forever(DataLoader(passages, batch_size=2, sampler=sampler, num_workers=2, persistent_workers=True))

    model = AutoModelForCausalLM.from_pretrained(MODEL).train()
    for block in model.transformer.h:
        fully_shard(block, mesh=mesh)
    fully_shard(model, mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), lr=2e-5)

    losses = []
    for _ in tg.steps(int(steps)):
        tokens = next(batches).to(device)
        loss = model(tokens, labels=tokens).loss
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())

    weights = hashlib.sha256()
    for parameter in model.parameters():
        weights.update(parameter.detach().full_tensor().cpu().numpy())
    if dist.get_rank() == 0:
        print(f"loss {losses[0]:.6f} at first, {losses[-1]:.6f} at last; weights {weights.hexdigest()[:16]}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
