"""The model and the text for both programs of `training.py`, which reads their times from what this prints."""

import os
import sys
import time
from pydoc_data.topics import topics

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

TASKS, STEPS, IS_TUNED = int(sys.argv[1]), int(sys.argv[2]), sys.argv[3] == "tuned"
MICRO_BATCH, LENGTH, NAME = 2, 64, "distilbert/distilgpt2"


def announce(model, arguments):
    if model.training:
        os.write(1, f"forward {os.getpid()} {time.time()} {time.process_time()}\n".encode())


def model_and_text():
    model = AutoModelForCausalLM.from_pretrained(NAME).train()
    model.register_forward_pre_hook(announce)
    tokens = AutoTokenizer.from_pretrained(NAME)("\n".join(topics.values()), verbose=False)["input_ids"]
    blocks = torch.tensor(tokens).unfold(0, LENGTH, LENGTH)
    return model, blocks[4:], blocks[:4]
