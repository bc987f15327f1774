"""The same fine-tuning with DistributedDataParallel and without any checkpoint, for `training.py`."""

from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
from training_common import IS_TUNED, MICRO_BATCH, STEPS, TASKS, model_and_text
from transformers import get_cosine_schedule_with_warmup


def report(name, mean):
    dist.reduce(mean, 0)
    if rank == 0:
        print(name, mean.item() / ranks, flush=True)


dist.init_process_group("gloo")
rank, ranks = dist.get_rank(), dist.get_world_size()
model, train, held = model_and_text()
parallel = torch.nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=IS_TUNED)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=IS_TUNED or None)
schedule = get_cosine_schedule_with_warmup(optimizer, 3, STEPS)
loader = DataLoader(train, MICRO_BATCH * TASKS // ranks, sampler=DistributedSampler(train))
for passes in range(-(-STEPS // len(loader))):
    loader.sampler.set_epoch(passes)
    for _, batch in zip(range(passes * len(loader), STEPS), loader, strict=False):
        micro_batches, total = batch.split(MICRO_BATCH), torch.zeros(())
        for tokens in micro_batches:
            with nullcontext() if tokens is micro_batches[-1] else parallel.no_sync():
                loss = parallel(tokens, labels=tokens).loss * len(tokens) / len(batch)
                loss.backward()
            total += loss.detach()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        report("loss", total)
    with torch.no_grad():
        report("eval_loss", model.eval()(held[rank::ranks], labels=held[rank::ranks]).loss)
    model.train()
if rank == 0:
    model.save_pretrained("tuned")
dist.destroy_process_group()
