"""Fine-tuning with `tg.Trainer`, for `training.py`."""

import sys

import torch
from training_common import IS_TUNED, MICRO_BATCH, STEPS, TASKS, model_and_text
from transformers import get_cosine_schedule_with_warmup

import taskgraph as tg

model, train, held = model_and_text()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=IS_TUNED or None)
trainer = tg.Trainer(
    model,
    optimizer,
    train,
    lambda model, tokens: model(tokens, labels=tokens).loss,
    batch_size=MICRO_BATCH * TASKS,
    tasks=TASKS,
    steps=STEPS,
    schedule=get_cosine_schedule_with_warmup(optimizer, 3, STEPS),
    clip_norm=1.0,
    eval_data=held,
)
status = trainer.start()
if trainer.is_main:
    model.save_pretrained("tuned")
sys.exit(status)
