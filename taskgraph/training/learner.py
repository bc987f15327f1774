"""The task of the trainer: one micro-batch in each step, and one slice of the optimizer.

An epoch of the graph is one step::

    differentiate --(sums)--> receive --(totals)--> step --(changes)--> update of the model
                                                                        evaluate --(scores)--> update

A step composes only the collectives that it needs.
"""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import numpy as np
import torch

from taskgraph.tasks.collective import ABSENT
from taskgraph.tasks.context import Context
from taskgraph.tasks.framework import Framework
from taskgraph.tasks.task import Task
from taskgraph.training.audit import TrainerAudit
from taskgraph.training.batches import BatchPlan, Indices
from taskgraph.training.buffers import advice_on_buffers, digests_of, pack
from taskgraph.training.evaluation import Scores
from taskgraph.training.handover import Handover
from taskgraph.training.loading import load, seed_micro_batch
from taskgraph.training.losses import Divisors, advice_on_weights, checked_loss, divisors_of, split_weight
from taskgraph.training.process import Totals, TrainingProcess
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
            ctx.on_commit(self.first_step_is_safe)
        if epoch == self._training.progress.first_step:
            self._audit.compose_comparison(ctx)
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
        totals = ctx.allreduce("totals")
        sums = [ctx.reduce_scatter("rows")] if layout.sliced else []
        if layout.whole:
            sums.append(ctx.allreduce("whole"))
        if layout.sparse:
            sums.append(ctx.allgather("sparse"))
        if step < _COMPARED_STEPS or step.bit_count() == 1:
            sums.append(ctx.allgather("divisors"))
        if step < 2 and self._training.buffers:
            sums.append(ctx.allgather("digests"))
        buffers = [ctx.broadcast("buffers")] if self._training.buffers else []
        changes = [ctx.allgather("changes")] if layout.sliced else []

        ctx.compose(self.differentiate, outs=sums)
        if buffers and self._id == 0:
            ctx.compose(self.send_buffers, outs=buffers)
        ctx.compose(self.receive, ins=sums, outs=totals)
        ctx.compose(self.step, ins=totals, outs=changes)
        ctx.update(self._process.finish_step, "training", changes + buffers, copy=False)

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
        """Put the weighted gradient of the micro-batch."""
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

        self._used = flat.used if flat else [False] * (len(training.layout.sliced) + len(training.layout.whole))
        self._totals = Totals(
            loss=loss.item() * factor if loss is not None and factor else 0.0,
            weight=weight or 0.0,
            weighted=weight is not None,
            unweighted=loss is not None and weight is None,
            processes=process.is_first(self._id),
        )
        values = {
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
        return loss, weight, divisors_of(loss, batch, len(indices)) if is_compared and weight is None else None

    def _call(self, function: Any, batch: Any) -> Any:
        self._process.output = self._process.step.contexts[self._id]
        try:
            return self._process.call(function, batch)
        finally:
            self._process.output = None

    def send_buffers(self, ins: Any, outs: Any) -> None:
        """Put this task's buffers, for the model."""
        outs[0].put(pack(self.buffers))

    def receive(self, ins: Any, outs: Any) -> None:
        """Take the summed gradient, and put this task's totals, followed by a flag for each dense parameter."""
        process, totals, ends = self._process, self._totals, {end.tag: end for end in ins}
        if not process.step.has_received:
            common = {name: end.get(copy=False) for name, end in ends.items() if name != "rows"}
            process.receive(common.get("whole"), common.get("sparse", ()))
            for name, advise in ("divisors", advice_on_weights), ("digests", advice_on_buffers):
                if name in common and (advice := advise([one for one in common[name] if one is not None])):
                    process.warn(name, advice)
        if "rows" in ends:
            total = process.step.total
            row = torch.from_numpy(ends["rows"].get()) if total is None else total.rows[self._id]
            process.step.rows[self._id] = row.to(self._training.parameters.device), self.slices
        if self._recipe.clip_norm is not None:
            totals = totals._replace(squared_norm=process.squared_norm(self._id))
        outs[0].put(np.array([*totals, *self._used], float))

    def step(self, ins: Any, outs: Any) -> None:
        """Put what the optimizer changes in this task's row. The first task of a process steps the rows of all."""
        step = self._process.step
        if step.totals is None:
            self._process.step_rows(ins[0].get().tolist())
        if outs:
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
        outs[0].put(scores)

    def _score(self, batch: Any) -> Any:
        try:
            return self._call(self._recipe.metrics, batch)
        except RuntimeError as error:
            if "does not require grad" in str(error):
                error.add_note("An evaluation runs without gradients. Pass metrics=torch.enable_grad()(function).")
            raise
