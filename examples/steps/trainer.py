"""Fine-tune distilgpt2 on the help texts of Python, with the `Trainer` of transformers.

taskgraph run --torch -n 2 trainer.py [STEPS]
"""

import sys
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

import taskgraph as tg

NAME, LENGTH = "distilbert/distilgpt2", 32

tokens = AutoTokenizer.from_pretrained(NAME)("\n".join(topics.values()), verbose=False)["input_ids"]
rows = [tokens[at : at + LENGTH] for at in range(0, len(tokens) - LENGTH, LENGTH)]
model = AutoModelForCausalLM.from_pretrained(NAME).requires_grad_(False)
model.transformer.h[-1].requires_grad_(True)  # so that it runs without a GPU too
args = TrainingArguments(
    "tuned",
    per_device_train_batch_size=2,
    max_steps=int(sys.argv[1]) if sys.argv[1:] else 200,
    logging_steps=10,
    save_strategy="no",
    report_to="none",
    use_cpu=not torch.cuda.is_available(),
    ddp_backend="nccl" if torch.cuda.is_available() else "gloo",
)
trainer = Trainer(model, args, train_dataset=[{"input_ids": row, "labels": row} for row in rows])
tg.protect(trainer)
output = trainer.train()
trainer.save_model()
if trainer.is_world_process_zero():
    print(f"mean loss {output.training_loss}")
