"""A small GPT-2 with dropout, shuffling, accumulation, a random collator, evaluation and early stopping."""

import torch
from transformers import EarlyStoppingCallback, GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

import taskgraph as tg  # added


def collate(rows):
    tokens = torch.stack(rows)
    return {"input_ids": tokens.masked_fill(torch.rand(tokens.shape) < 0.1, 0), "labels": tokens}


set_seed(0)
model = GPT2LMHeadModel(
    GPT2Config(vocab_size=50, n_positions=8, n_embd=16, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)
)
rows = list(torch.randint(50, (108, 8)))
args = TrainingArguments(
    "out",
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    num_train_epochs=10,
    learning_rate=1e-2,
    logging_steps=4,
    eval_strategy="steps",
    eval_steps=6,
    save_steps=6,
    save_total_limit=2,
    load_best_model_at_end=True,
    remove_unused_columns=False,
    report_to="none",
    use_cpu=True,
    ddp_backend="gloo",
    disable_tqdm=True,
)
stopping = EarlyStoppingCallback(early_stopping_patience=4, early_stopping_threshold=10)
trainer = Trainer(model, args, collate, rows[:100], rows[100:], callbacks=[stopping])
tg.protect(trainer)  # added
output = trainer.train()
trainer.save_model("final")
if trainer.is_world_process_zero():
    losses = [one.get("loss", one.get("eval_loss")) for one in trainer.state.log_history]
    print("RESULT", output.global_step, output.training_loss, losses)
