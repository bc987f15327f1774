"""A small GPT-2 without dropout, with a global batch of 24 on any number of ranks. It evaluates and saves."""

import json
import os

import torch
from transformers import EarlyStoppingCallback, GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

import taskgraph as tg  # added


class Noting(Trainer):
    def training_step(self, model, inputs, *arguments):
        with open(f"seen.{self.args.process_index}", "a") as seen:
            print(int(self.state.epoch + 1e-9), *inputs.pop("number").tolist(), file=seen)
        return super().training_step(model, inputs, *arguments)


set_seed(0)
sizes = {"vocab_size": 50, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
model = GPT2LMHeadModel(GPT2Config(**sizes, resid_pdrop=0, embd_pdrop=0, attn_pdrop=0, bos_token_id=0, eos_token_id=0))
rows = [{"number": at, "input_ids": one, "labels": one} for at, one in enumerate(torch.randint(50, (144, 8)))]
held_out = [{"input_ids": row["input_ids"], "labels": row["labels"]} for row in rows[:24]]
ranks = int(os.environ["WORLD_SIZE"])
args = TrainingArguments(
    "out",
    per_device_train_batch_size=12 // ranks,
    gradient_accumulation_steps=2,
    num_train_epochs=3,
    learning_rate=1e-3,
    logging_steps=4,
    eval_strategy="steps",
    eval_steps=3,
    save_steps=3,
    save_total_limit=1,
    load_best_model_at_end=True,
    remove_unused_columns=False,
    report_to="none",
    use_cpu=True,
    ddp_backend="gloo" if ranks > 1 else None,
)
trainer = Noting(model, args, train_dataset=rows, eval_dataset=held_out, callbacks=[EarlyStoppingCallback(9)])
tg.protect(trainer)  # added
output = trainer.train()
if trainer.is_world_process_zero():
    numbers = [output.global_step, *(one["loss"] for one in trainer.state.log_history if "loss" in one)]
    print("\nRESULT", json.dumps(numbers + model.lm_head.weight.flatten().tolist()))
