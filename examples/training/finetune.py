"""Fine-tune distilgpt2 on text.

    taskgraph run -n 2 --checkpoint saved finetune.py [FILE ...]

Without files it learns the topics of Python's help. Needs torch and transformers, which downloads the model.
"""

import argparse
import sys
from pathlib import Path
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, get_cosine_schedule_with_warmup

import taskgraph as tg

parser = argparse.ArgumentParser()
parser.add_argument("files", nargs="*", type=Path)
parser.add_argument("--steps", type=int, default=100)
args = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained("distilbert/distilgpt2")
text = "\n".join([file.read_text() for file in args.files] or topics.values())
blocks = torch.tensor(tokenizer(text, verbose=False)["input_ids"]).unfold(0, 64, 64)

model = AutoModelForCausalLM.from_pretrained("distilbert/distilgpt2")
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
trainer = tg.Trainer(
    model,
    optimizer,
    blocks[8:],
    lambda model, tokens: model(tokens, labels=tokens).loss,
    batch_size=4,
    tasks=4,
    steps=args.steps,
    schedule=get_cosine_schedule_with_warmup(optimizer, args.steps // 10, args.steps),
    clip_norm=1.0,
    eval_data=blocks[:8],
    eval_every=20,
    log="losses.csv",
)
status = trainer.start()
if trainer.is_main:
    model.save_pretrained("tuned")
    tokenizer.save_pretrained("tuned")
sys.exit(status)
