"""Check in the first step that all processes have the same data and the same loss function."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import torch

from taskgraph.core.tasks.context import Context
from taskgraph.training.audit import TrainerAudit
from taskgraph.training.batches import Indices
from taskgraph.training.holders import PLAIN, digest_of
from taskgraph.training.loading import load, seed_micro_batch
from taskgraph.training.process import TrainingProcess


class InputComparison:
    """Compares one micro-batch between the processes, and reports a difference to the audit."""

    def __init__(self, process: TrainingProcess, audit: TrainerAudit) -> None:
        self._process, self._recipe, self._audit = process, process.recipe, audit

    def compose(self, ctx: Context) -> None:
        """Let each process load the same micro-batch. If their variables differ, they also compute its loss."""
        inputs, results = ctx.allgather("inputs"), ctx.allgather("results")
        speaks = self._process.is_first(ctx.task_id) or not self._process.tasks_cooperate
        ctx.compose(lambda ins, outs: outs[0].put(self._describe_inputs() if speaks else None), outs=inputs)
        ctx.compose(lambda ins, outs: outs[0].put(self._compare_inputs(ins[0]) if speaks else None), inputs, results)
        ctx.compose(self._compare_results if ctx.task_id == 0 else lambda ins, outs: None, ins=results)

    def _first_micro_batch(self) -> Indices:
        return self._process.training.batches.micro_batch(self._process.step.number, 0)[0]

    def _describe_inputs(self) -> tuple[int, int] | None:
        recipe, process = self._recipe, self._process
        if process.tasks_cooperate and len(process.step.contexts) == recipe.tasks:
            return None
        seed_micro_batch(recipe, process.step.number, 0)
        batch, plain = load(recipe, recipe.data, self._first_micro_batch()), (*PLAIN, np.ndarray, torch.Tensor)
        values = self._audit.unsaved_values()
        values += [item for value in values if type(value) is list for item in value[:100]]
        variables = digest_of([value for value in values if isinstance(value, plain)])
        return digest_of([batch, recipe.batches.samples]), variables

    def _compare_inputs(self, inputs: Any) -> int | None:
        described = set(filter(None, inputs.get(copy=False)))
        if len({batch for batch, _ in described}) > 1:
            if 0 in self._process.step.contexts:
                self._report_difference("data", "the same indices give different batches")
        elif len(described) > 1:
            trial = partial(self._audit.trial, self._recipe.data, self._first_micro_batch(), 0, [])
            return result if (result := trial()[0]) == trial()[0] else None
        return None

    def _compare_results(self, ins: Any, outs: Any) -> None:
        if len(set(ins[0].get()) - {None}) > 1:
            self._report_difference("loss", "the same batch gives different results")

    def _report_difference(self, subject: str, evidence: str) -> None:
        remedy = (
            "Every rank must build the same data, model and tables: set the seeds before any random split or "
            "initialization, sort sets and directory listings, and do not divide the data among the ranks yourself"
        )
        self._audit.add_finding(subject, f"different between the ranks: {evidence}", remedy)
