"""Recipes like those of `tests.helpers.recipes`, with transformers, peft and timm."""

import torch
from torch.optim import AdamW

from tests.helpers.recipes import Recipe, arguments, batches, descend, main, simple


def gpt(dropout):
    from transformers import GPT2Config, GPT2LMHeadModel

    rates = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), dropout)
    return GPT2LMHeadModel(GPT2Config(vocab_size=19, n_positions=10, n_embd=8, n_layer=2, n_head=2, **rates))


def instruction_tuning(dropout):
    tokens = torch.randint(19, (40, 10))
    rows = [{"input_ids": row, "labels": row.masked_fill(torch.arange(10) < row[0], -100)} for row in tokens]
    found = simple(gpt(dropout), rows, lambda model, batch: model(**batch).loss)
    found.arguments["loss"] = lambda model, batch: (model(**batch).loss, (batch["labels"][:, 1:] != -100).sum())
    return found


def lora(dropout):
    from peft import LoraConfig, get_peft_model

    base = gpt(dropout)
    base.gradient_checkpointing_enable({"use_reentrant": True})
    model = get_peft_model(base, LoraConfig(r=2, task_type="CAUSAL_LM", fan_in_fan_out=True))
    return simple(model, torch.randint(19, (40, 10)), lambda model, x: model(x, labels=x, use_cache=False).loss)


def classifier(dropout):
    from transformers import BertConfig, BertForSequenceClassification

    sizes = {"vocab_size": 19, "hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2}
    config = BertConfig(num_hidden_layers=1, hidden_dropout_prob=dropout, attention_probs_dropout_prob=0.0, **sizes)
    model, tokens = BertForSequenceClassification(config), torch.randint(1, 19, (40, 6))
    return simple(model, tokens, lambda model, x: model(x, labels=x[:, 1] % 2).loss, eval_data=tokens[:9])


def images(dropout):
    from timm import create_model
    from timm.scheduler import PolyLRScheduler
    from timm.utils import ModelEmaV3

    model = create_model("test_resnet", num_classes=2, drop_rate=dropout)
    data = torch.utils.data.TensorDataset(torch.randn(40, 3, 16, 16), torch.randint(2, (40,)))
    average, optimizer = ModelEmaV3(model, 0.7), AdamW(model.parameters())
    schedule = PolyLRScheduler(optimizer, 9, warmup_t=2, t_in_epochs=False)

    def follow(step):
        schedule.step_update(step)
        average.update(model)

    def loop():
        for step, (x, labels) in enumerate(batches(data, drop_last=True), 1):
            descend(torch.nn.functional.cross_entropy(model(x), labels), optimizer)
            follow(step)

    options = {"after_step": lambda trainer: follow(trainer.step), "state": {"average": average, "schedule": schedule}}
    return Recipe(loop, arguments(model, optimizer, data, drop_last=True, **options), average, most_tasks=1)


LIBRARIES = {instruction_tuning: "transformers", lora: "peft", classifier: "transformers", images: "timm"}

if __name__ == "__main__":
    main({make.__name__: make for make in LIBRARIES})
