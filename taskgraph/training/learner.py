"""The task of the trainer: one micro-batch in each step, and one slice of the optimizer.

An epoch of the graph is one step::

    differentiate --(sums)--> receive --(norm)--> step --(changes)--> update of the model
                                                                      evaluate --(scores)--> update

A step composes only the collectives that it needs. Without slices, the sums go straight to the update.
"""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from typing import Any

import numpy as np
import torch

from taskgraph.core.tasks.collective import ABSENT
from taskgraph.core.tasks.context import Context
from taskgraph.core.tasks.framework import Framework
from taskgraph.core.tasks.task import Task
from taskgraph.training.audit import TrainerAudit
from taskgraph.training.batches import BatchPlan, Indices
from taskgraph.training.buffers import digests_of, pack
from taskgraph.training.evaluation import Scores
from taskgraph.training.handover import Handover
from taskgraph.training.loading import load, seed_micro_batch
from taskgraph.training.losses import Divisors, checked_loss, divisors_of, split_weight
from taskgraph.training.process import Totals, TrainingProcess
from taskgraph.training.same_inputs import InputComparison
from taskgraph.training.saved import SavedTraining
from taskgraph.training.slices import Slices, address, cut_row

_COMPARED_STEPS = 8
"""In this many steps the tasks compare what their losses are divided by, and then at each power of two."""


class Learner(Task):
    """Computes one micro-batch in each step. The arguments are shared by all tasks of a process."""

    def __init__(self, process: TrainingProcess, saved: SavedTraining, audit: TrainerAudit, handover: Handover) -> None:
        self._process, self._saved, self._audit, self._handover = process, saved, audit, handover
        self._recipe = process.recipe

    def init(self, framework: Framework) -> None:
        """Protect the model, and what belongs to this task alone. The first step fills the latter."""
        self._id = framework.task_id
        self._training = framework.replicated("training", lambda: self._process.training)
        self.buffers: dict[str, Any] = framework.protect("buffers", {})
        self.slices: Slices = framework.protect("optimizer", {})

    def set_epoch(self, ctx: Context, epoch: int) -> None:
        """Compose a step, and an evaluation if one is due."""
        self._process.enter(ctx)
        self._saved.before_step(epoch)
        self._is_audited = self._id == 0 and self._audit.begin_step()
        if epoch == 0:
            self._handover.check_optimizers()
            ctx.on_commit(self.first_step_is_safe)
        if epoch == self._training.progress.first_step:
            InputComparison(self._process, self._audit).compose(ctx)
        if self._training.layout != self._training.progress.layout:
            mail, unsliced = ctx.exchange("slices"), ctx.allgather("unsliced")
            ctx.compose(self.send_slices, outs=(mail, unsliced))
            ctx.compose(self.take_slices, ins=mail)
            ctx.update(self._process.change_layout, "training", unsliced)
        self._compose_step(ctx, epoch)
        if self._recipe.evaluates_after(epoch + 1):
            scores = ctx.allgather("scores")
            ctx.compose(self.evaluate, outs=scores)
            ctx.update(self._process.finish_evaluation, "training", scores)

    def _compose_step(self, ctx: Context, step: int) -> None:
        layout = self._training.layout
        common = {"totals": ctx.allreduce("totals")}
        if layout.whole:
            common["whole"] = ctx.allreduce("whole")
        if layout.sparse:
            common["sparse"] = ctx.allgather("sparse")
        if step < _COMPARED_STEPS or step.bit_count() == 1:
            common["divisors"] = ctx.allgather("divisors")
        if step < 2 and self._training.buffers:
            common["digests"] = ctx.allgather("digests")
        buffers = {"buffers": ctx.broadcast("buffers")} if self._training.buffers else {}

        sums = [*common.values(), ctx.reduce_scatter("rows")] if layout.sliced else [*common.values()]
        ctx.compose(self.differentiate, outs=[*sums, *buffers.values()] if self._id == 0 else sums)
        if layout.sliced:
            norm, changes = ctx.allreduce("norm"), ctx.allgather("changes")
            ctx.compose(self.receive, ins=sums, outs=norm)
            ctx.compose(self.step, ins=norm, outs=changes)
            ins = {"changes": changes} | buffers
        else:
            ins = common | buffers
        ctx.update(partial(self._process.finish_step, list(ins)), "training", list(ins.values()), copy=False)

    def first_step_is_safe(self) -> None:
        """Free the copy of the initial state. Checkpoints may refer to this method by its name."""
        self._saved.forget_start()

    def exit(self) -> object:
        """Return what the other processes need to go on from the end of this job."""
        return self._handover.part_of(self._id, self.slices)

    # ---- a new layout, as in the first step or after unfreezing ----

    def send_slices(self, ins: Any, outs: Any) -> None:
        """Send the optimizer's state to the tasks that need it now, or to all if its parameter is whole."""
        layout = self._training.layout
        unsliced = {*layout.whole, *layout.sparse}
        outs[0].put(address(self.slices, layout.rows()) if self.slices else {})
        outs[1].put({chunk: state for chunk, state in self.slices.items() if chunk[0] in unsliced})
        self.slices.clear()

    def take_slices(self, ins: Any, outs: Any) -> None:
        """Cut this task's slices."""
        row = self._training.layout.rows()[self._id]
        self.slices.update(cut_row(row, ins[0].get().values(), self._training.parameters))

    # ---- a step ----

    def differentiate(self, ins: Any, outs: Any) -> None:
        """Put the weighted gradient of the micro-batch, and its totals with a flag for each dense parameter."""
        process, training, ends = self._process, self._training, {end.tag: end for end in outs}
        indices, share = training.batches.micro_batch(process.step.number, self._id)
        for name in training.progress.replaced_buffers:
            self.buffers.pop(name, None)
        loss, weight, divisors = None, None, None
        with training.buffers.replaced_by(self.buffers) if training.buffers else nullcontext():
            if share:
                loss, weight, divisors = self._forward(indices, is_compared="divisors" in ends)
            factor = share if weight is None else weight
            flat, sparse = process.differentiate(self._id, loss, factor)
        if not share and training.batches.version > 1:
            self.buffers.clear()  # they have missed a forward pass, and catch up with the model's
        if self._is_audited:
            self._audit.after_micro_batch(self._recipe.data, indices, 0)
            self._audit.check_micro_batches(indices, self.buffers)

        used = flat.used if flat else [False] * (len(training.layout.sliced) + len(training.layout.whole))
        totals = Totals(
            loss=loss.item() * factor if loss is not None and factor else 0.0,
            weight=weight or 0.0,
            weighted=weight is not None,
            unweighted=loss is not None and weight is None,
            processes=process.is_first(self._id),
        )
        values = {
            "totals": np.array([*totals, *used], float),
            "buffers": pack(self.buffers) if "buffers" in ends else None,
            "rows": ABSENT if flat is None or flat.is_total else flat.rows,
            "whole": ABSENT if flat is None or flat.is_total else flat.whole,
            "sparse": sparse,
            "divisors": divisors,
            "digests": digests_of(self.buffers) if share and "digests" in ends else None,
        }
        for name, end in ends.items():
            end.put(values[name], copy=False)

    def _forward(self, indices: Indices, *, is_compared: bool) -> tuple[Any, float | None, Divisors | None]:
        process, recipe, step = self._process, self._recipe, self._process.step.number
        seed_micro_batch(recipe, step, self._id)
        batch = process.workers.get(step, self._id) if process.uses_workers else load(recipe, recipe.data, indices)
        if self._is_audited and process.uses_workers:
            batch = self._audit.load_again(batch, indices)
        mean, weight = split_weight(self._call(recipe.loss, batch), "loss")
        loss = checked_loss(mean) if weight != 0 else None
        return loss, weight, divisors_of(mean, batch, len(indices)) if is_compared and weight is None else None

    def _call(self, function: Any, batch: Any) -> Any:
        self._process.output = self._process.step.contexts[self._id]
        try:
            return self._process.call(function, batch)
        finally:
            self._process.output = None

    def receive(self, ins: Any, outs: Any) -> None:
        """Take this task's row of the summed gradient, and put its part of the squared norm."""
        process, step = self._process, self._process.step
        if step.totals is None:
            process.receive({end.tag: end.get(copy=False) for end in ins[:-1]})
        row = torch.from_numpy(ins[-1].get()) if step.total is None else step.total.rows[self._id]
        step.rows[self._id] = row.to(self._training.parameters.device), self.slices
        outs[0].put(process.squared_norm(self._id))

    def step(self, ins: Any, outs: Any) -> None:
        """Put what the optimizer changes in this task's row. The first task of a process steps the rows of all."""
        step = self._process.step
        if step.scale is None:
            self._process.step_rows(ins[0].get())
        outs[0].put(step.rows[self._id][0].cpu().numpy() if step.total is None else 0, copy=False)

    def evaluate(self, ins: Any, outs: Any) -> None:
        """Put the scores of this task's share of the samples."""
        recipe, scores = self._recipe, Scores({}, {})
        plan = BatchPlan(len(recipe.eval_data), recipe.batches.batch_size, recipe.tasks)
        with torch.no_grad(), self._training.buffers.replaced_by({}):
            for number in range(1, plan.steps_per_pass + 1):
                if not len(indices := plan.micro_batch(number - 1, self._id)[0]):
                    continue
                is_audited = self._id == 0 and number == 1 and self._audit.begin_evaluation()
                seed_micro_batch(recipe, self._process.step.number, self._id, number)
                returned = self._score(load(recipe, recipe.eval_data, indices))
                scores.add(returned, number, len(indices), joins=recipe.after_eval is not None)
                if is_audited:
                    self._audit.after_micro_batch(recipe.eval_data, indices, number)
                    self._audit.check_metrics()
        outs[0].put(scores)

    def _score(self, batch: Any) -> Any:
        try:
            return self._call(self._recipe.metrics, batch)
        except RuntimeError as error:
            if "does not require grad" in str(error):
                error.add_note("An evaluation runs without gradients. Pass metrics=torch.enable_grad()(function).")
            raise
