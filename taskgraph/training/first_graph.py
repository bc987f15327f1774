"""The graph of the trainer's first layout, for the replays that have recorded it. No job runs it.

A replay finds its values by the names of the channels, and the position of a processor seeds its random numbers. So
neither may change here, nor the form of what is put and protected.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import make_dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from taskgraph.core.tasks.context import Context
from taskgraph.core.tasks.framework import Framework
from taskgraph.core.tasks.task import Task
from taskgraph.training.batches import BatchPlan
from taskgraph.training.buffers import Buffers
from taskgraph.training.gradients import Gradients
from taskgraph.training.layout import ParameterLayout
from taskgraph.training.loading import load
from taskgraph.training.losses import checked_loss
from taskgraph.training.parameters import has_hooks, is_elementwise
from taskgraph.training.process import TrainingProcess
from taskgraph.training.recipe import Recipe
from taskgraph.training.sliced_step import SlicedStep
from taskgraph.training.slices import cut_row
from taskgraph.training.tensors import FlatViews, has_no_gaps
from taskgraph.training.training import Training

_Objects = make_dataclass("Training", ["model", "optimizer", "schedule"], namespace={"__module__": __name__})


def first_objects(recipe: Recipe) -> Any:
    """Return the replicated object. Checkpoints and replays refer to the names of its class and its attributes."""
    return _Objects(recipe.model, recipe.optimizers[0], next(iter(recipe.schedules), None))


class _UnalignedLayout(ParameterLayout):
    @property
    def width(self) -> int:
        return -(-sum(size for _, size in self.sliced) // self.tasks)


def first_layout(training: Training) -> ParameterLayout:
    """Return the layout in which all trained parameters lie end to end, in the optimizer's order."""
    optimized = {name: training.parameters.by_name[name] for name in training.parameters.owners}
    sizes = tuple((name, parameter.numel()) for name, parameter in optimized.items() if parameter.requires_grad)
    return _UnalignedLayout(sizes, tasks=training.recipe.tasks, longest_chunk=training.layout.longest_chunk)


class FirstLearner(Task):
    """Computes one micro-batch in each step, as the only task of its process."""

    def __init__(self, process: TrainingProcess, task: int) -> None:
        self._process, self._recipe, self._id = process, process.recipe, task
        self._parameters, self._layout = process.training.parameters, first_layout(process.training)
        self._chunks = self._layout.rows()[task]
        self._trained = [self._parameters.by_name[name] for name in self._layout.dense]
        for parameter in self._trained:
            if not has_no_gaps(parameter):
                parameter.data = parameter.data.contiguous()
        optimizer = self._recipe.optimizers[0]
        may_slice = self._recipe.shard_optimizer in (None, True) and is_elementwise(optimizer)
        self._is_sliced = may_slice and not has_hooks(optimizer) and not any(map(torch.is_complex, self._trained))

    def init(self, framework: Framework) -> None:
        """Protect the state, for the replay to overwrite."""
        self.training = framework.replicated("training", partial(first_objects, self._recipe))
        buffers = _buffers_of(self.training).of_model()
        self.buffers = framework.protect("buffers", {name: buffer.clone() for name, buffer in buffers.items()})
        if self._is_sliced:
            slices = cut_row(self._chunks, (), self._parameters)
            self.states = framework.protect("optimizer", [slices.get(chunk, {}) for chunk in self._chunks], copy=False)

    def set_epoch(self, ctx: Context, epoch: int) -> None:
        """Compose a step, and an evaluation if one is due."""
        self._parameters.refresh()
        gradient = ctx.reduce_scatter("gradient") if self._is_sliced else ctx.allreduce("gradient")
        used, loss, buffers = ctx.allreduce("used", "max"), ctx.reduce("loss"), ctx.broadcast("buffers")
        ctx.compose(self._differentiate, outs=(gradient, used, loss))
        if self._id == 0:
            ctx.compose(lambda ins, outs: outs[0].put(self.buffers), ins=loss, outs=buffers)

        if self._is_sliced:
            sliced_step = SlicedStep(self._parameters, self._layout, checks_finite=False)
            norm, changes = ctx.allreduce("norm"), ctx.allgather("changes")
            ctx.compose(self._measure, ins=gradient, outs=norm)
            ctx.compose(partial(self._step, sliced_step), ins=(norm, used), outs=changes)
            ctx.update(partial(apply_changes, sliced_step, len(self._trained)), "training", (changes, buffers))
        else:
            ctx.update(partial(descend, self._trained, self._recipe.clip_norm), "training", (gradient, used, buffers))

        if self._recipe.evaluates_after(epoch + 1):
            to_log, to_all = ctx.reduce("metrics"), ctx.allreduce("metrics")
            ctx.compose(self._evaluate, outs=(to_log, to_all))
            if self._id == 0:
                ctx.compose(lambda ins, outs: None, ins=to_log)
            ctx.update(adapt_rate, "training", to_all)

    def _differentiate(self, ins: Any, outs: Any) -> None:
        recipe, loss = self._recipe, None
        indices, share = replace(recipe.batches, version=1).micro_batch(self.ctx.epoch, self._id)
        with _buffers_of(self.training).replaced_by(self.buffers):
            if share:
                loss = checked_loss(self._call(recipe.loss, load(recipe, recipe.data, indices))) * share
            flat = Gradients(self._parameters, self._layout, ()).add(self._id, loss)
        assert flat is not None
        self.training.model.zero_grad()
        rows = torch.as_tensor(flat.rows, device=self._parameters.device)
        for view, is_used in zip(FlatViews(self._trained).of(rows), flat.used, strict=True):
            if not is_used:
                view.zero_()
        outs[0].put(_as_sent(rows))
        outs[1].put(np.array(flat.used))
        outs[2].put(0.0 if loss is None else loss.item())

    def _measure(self, ins: Any, outs: Any) -> None:
        self._row = torch.as_tensor(ins[0].get())
        lengths = [stop - start for _, start, stop in self._chunks]
        if self._recipe.clip_norm is None or not lengths:
            outs[0].put(0.0)
        else:
            norms = [torch.linalg.vector_norm(chunk) for chunk in self._row[: sum(lengths)].split(lengths)]
            outs[0].put(float(torch.stack(norms).cpu().double().square().sum()))

    def _step(self, sliced_step: SlicedStep, ins: Any, outs: Any) -> None:
        scale = min((self._recipe.clip_norm or math.inf) / (math.sqrt(ins[0].get()) + 1e-6), 1.0)
        slices = dict(zip(self._chunks, self.states, strict=True))
        sliced_step.step({self._id: (self._row, slices)}, ins[1].get().tolist(), scale, self.ctx.epoch)
        outs[0].put(_as_sent(self._row))

    def _evaluate(self, ins: Any, outs: Any) -> None:
        recipe, means = self._recipe, defaultdict[str, float](float)
        plan = BatchPlan(len(recipe.eval_data), recipe.batches.batch_size, recipe.tasks, version=1)
        modes = {module: module.training for module in self.training.model.modules()}
        self.training.model.eval()
        for step in range(plan.steps_per_pass):
            if len(indices := plan.micro_batch(step, self._id)[0]):
                with torch.no_grad():
                    found = self._call(recipe.metrics, load(recipe, recipe.eval_data, indices))
                for name, value in (found if isinstance(found, Mapping) else {"loss": found}).items():
                    means[f"eval_{name}"] += float(value) * len(indices) / plan.samples
        for module, mode in modes.items():
            module.training = mode
        for out in outs:
            out.put(means)

    def _call(self, function: Any, batch: Any) -> Any:
        """Call a function with the restored model, which is a copy if the user's one is compiled."""
        return self._process.call(lambda _, batch: function(self.training.model, batch), batch)


def _as_sent(tensor: Any) -> Any:
    return tensor.numpy() if tensor.is_cpu else tensor


def _buffers_of(training: Any) -> Buffers:
    return Buffers(dict(training.model.named_modules()))


# ---- the updates, whose names are part of the names of channels ----


def apply_changes(step: SlicedStep, parameters: int, training: Any, changes: Sequence[Any], buffers: Any) -> None:
    """Apply the steps that the tasks have made for their rows."""
    step.apply(map(torch.as_tensor, changes), [True] * parameters)
    _finish_step(training, buffers)


def descend(trained: Sequence[Any], clip_norm: float | None, training: Any, rows: Any, used: Any, buffers: Any) -> None:
    """Make the step of an optimizer that is not divided."""
    for parameter, view, is_used in zip(trained, FlatViews(trained).of(torch.as_tensor(rows)), used, strict=True):
        parameter.grad = view.to(parameter.dtype) if is_used else None
    if clip_norm is not None:
        torch.nn.utils.clip_grad_norm_(trained, clip_norm)
    _finish_step(training, buffers)


def adapt_rate(training: Any, metrics: Mapping[str, float]) -> None:
    """Pass the first metric of an evaluation to a schedule that needs one."""
    if isinstance(training.schedule, ReduceLROnPlateau):
        training.schedule.step(next(iter(metrics.values())))


def _finish_step(training: Any, buffers: Mapping[str, Any]) -> None:
    training.optimizer.step()
    for group in training.optimizer.param_groups:
        for parameter in group["params"]:
            parameter.grad = None
    _buffers_of(training).fill(buffers)
    if training.schedule is not None and not isinstance(training.schedule, ReduceLROnPlateau):
        training.schedule.step()
