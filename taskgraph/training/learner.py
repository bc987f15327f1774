"""The task of the trainer: one micro-batch in each step, and one slice of the optimizer."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils._pytree import tree_map

from taskgraph.errors import UsageError
from taskgraph.tasks.context import Context
from taskgraph.tasks.framework import Framework
from taskgraph.tasks.task import Task
from taskgraph.training.batches import BatchPlan
from taskgraph.training.flat import FlatGradient
from taskgraph.training.optimizers import apply_rows, initial_states, squared_norm, step_row, step_whole


@dataclass
class Training:
    """The replicated state. The model has the buffers of task 0."""

    model: Any
    optimizer: Any
    schedule: Any


@dataclass(frozen=True)
class Recipe:
    """The other arguments of `Trainer` on which the weights depend."""

    data: Any
    batches: BatchPlan
    collate: Callable[[list[Any]], Any]
    loss: Callable[[Any, Any], Any]
    clip_norm: float | None
    autocast: Any
    is_sharded: bool


@dataclass(frozen=True)
class Evaluation:
    """What to evaluate, after each `every` steps and after the `last`."""

    data: Any
    batches: BatchPlan
    metrics: Callable[[Any, Any], Any]
    every: int
    last: int


@dataclass
class Workspace:
    """What the tasks of a process use in turns. `waiting` are those that have no gradient yet in this step."""

    training: Training
    flat: FlatGradient
    first_buffers: Mapping[str, Any]
    evaluation: Evaluation | None
    waiting: set[int] = field(default_factory=set)


class Learner(Task):
    """Computes the gradient of one micro-batch. An epoch of the graph is one step of the optimizer."""

    def __init__(self, recipe: Recipe, workspace: Workspace) -> None:
        self.recipe, self.workspace = recipe, workspace

    def init(self, framework: Framework) -> None:
        """Protect the model, and what belongs to this task alone."""
        work = self.workspace
        self.training = framework.replicated("training", lambda: work.training)
        buffers = {name: buffer.clone() for name, buffer in work.first_buffers.items()}
        self.buffers = framework.protect("buffers", buffers)
        if self.recipe.is_sharded:
            states = initial_states(work.flat, self.training.optimizer, framework.task_id)
            self.states = framework.protect("optimizer", states, copy=False)

    def set_epoch(self, ctx: Context, epoch: int) -> None:
        """Compose a step, and an evaluation if one is due."""
        recipe, flat, evaluation = self.recipe, self.workspace.flat, self.workspace.evaluation
        self.workspace.waiting.add(ctx.task_id)
        gradient = ctx.reduce_scatter("gradient") if recipe.is_sharded else ctx.allreduce("gradient")
        used, loss, buffers = ctx.allreduce("used", "max"), ctx.reduce("loss"), ctx.broadcast("buffers")
        ctx.compose(self.differentiate, outs=(gradient, used, loss))
        if ctx.task_id == 0:
            ctx.compose(self.report, ins=loss, outs=buffers)

        if recipe.is_sharded:
            norm, changes = ctx.allreduce("norm"), ctx.allgather("changes")
            ctx.compose(self.measure, ins=gradient, outs=norm)
            ctx.compose(self.step, ins=(norm, used), outs=changes)
            ctx.update(partial(apply_changes, flat), "training", (changes, buffers), copy=False)
        else:
            ctx.update(partial(descend, flat, recipe.clip_norm), "training", (gradient, used, buffers))

        if evaluation is not None and ((epoch + 1) % evaluation.every == 0 or epoch + 1 == evaluation.last):
            to_log, to_all = ctx.reduce("metrics"), ctx.allreduce("metrics")
            ctx.compose(partial(self.evaluate, evaluation), outs=(to_log, to_all))
            if ctx.task_id == 0:
                ctx.compose(lambda ins, outs: ctx.log(**ins[0].get()), ins=to_log)
            ctx.update(adapt_rate, "training", to_all)

    def differentiate(self, ins: Any, outs: Any) -> None:
        """Put the gradient and the loss of the micro-batch, weighted by its share of the samples."""
        indices, share = self.recipe.batches.micro_batch(self.ctx.epoch, self.ctx.task_id)
        with _with_buffers(self.training.model, self.buffers):
            loss = _scalar(self._call(self.recipe.loss, self.recipe.data, indices)) * share if indices else None
            gradient, used = self.workspace.flat.of_loss(loss)
        self.workspace.waiting.discard(self.ctx.task_id)
        outs[0].put(gradient, copy=bool(self.workspace.waiting))  # the next task needs the buffer
        outs[1].put(used)
        outs[2].put(0.0 if loss is None else loss.item())

    def report(self, ins: Any, outs: Any) -> None:
        """Log the loss of the batch, and put this task's buffers for the model."""
        self.ctx.log(loss=ins[0].get(), lr=self.training.optimizer.param_groups[0].get("lr") or 0.0)
        outs[0].put(self.buffers)

    def measure(self, ins: Any, outs: Any) -> None:
        """Take this task's row of the summed gradient, and put its part of the norm."""
        self.row, clips = ins[0].get(), self.recipe.clip_norm is not None
        outs[0].put(squared_norm(self.workspace.flat, self.ctx.task_id, self.row) if clips else 0.0)

    def step(self, ins: Any, outs: Any) -> None:
        """Make the optimizer's step for this task's row, and put what it changes."""
        scale = min((self.recipe.clip_norm or math.inf) / (math.sqrt(ins[0].get()) + 1e-6), 1.0)
        flat, optimizer = self.workspace.flat, self.training.optimizer
        step_row(flat, optimizer, self.ctx.task_id, self.states, self.row, ins[1].get(), scale)
        outs[0].put(self.row, copy=False)
        del self.row

    def evaluate(self, evaluation: Evaluation, ins: Any, outs: Any) -> None:
        """Put this task's part of the mean of each metric."""
        means = defaultdict[str, float](float)
        with _evaluating(self.training.model), torch.no_grad():
            for indices in evaluation.batches.first_pass(self.ctx.task_id):
                found = self._call(evaluation.metrics, evaluation.data, indices)
                for name, value in (found if isinstance(found, Mapping) else {"loss": found}).items():
                    means[f"eval_{name}"] += float(value) * len(indices) / evaluation.batches.samples
        for out in outs:
            out.put(means)

    def _call(self, function: Callable[[Any, Any], Any], data: Any, indices: list[int]) -> Any:
        """Call a function of the model and a micro-batch, which is made as by a DataLoader."""
        device, dtype = self.workspace.flat.device, self.recipe.autocast
        samples = data.__getitems__(indices) if hasattr(data, "__getitems__") else [data[at] for at in indices]
        batch = tree_map(lambda part: part.to(device) if hasattr(part, "to") else part, self.recipe.collate(samples))
        with nullcontext() if dtype is None else torch.autocast(device.type, dtype):
            return function(self.training.model, batch)


# ---- the updates, which run once in each process ----


def apply_changes(flat: FlatGradient, training: Training, changes: Sequence[Any], buffers: Mapping[str, Any]) -> None:
    """Apply the steps that the tasks have made for their rows."""
    apply_rows(flat, changes)
    training.optimizer.step()  # without gradients this does nothing, but a schedule expects it
    _finish_step(training, buffers)


def descend(
    flat: FlatGradient,
    clip_norm: float | None,
    training: Training,
    gradient: Any,
    used: Any,
    buffers: Mapping[str, Any],
) -> None:
    """Make the step of an optimizer that is not divided."""
    step_whole(flat, training.optimizer, gradient, used, clip_norm)
    _finish_step(training, buffers)


def adapt_rate(training: Training, metrics: Mapping[str, float]) -> None:
    """Give the first metric of an evaluation to a schedule that needs one."""
    if isinstance(training.schedule, ReduceLROnPlateau):
        training.schedule.step(next(iter(metrics.values())))


def _finish_step(training: Training, buffers: Mapping[str, Any]) -> None:
    for name, buffer in buffers.items():
        training.model.get_buffer(name).resize_as_(buffer).copy_(buffer)
    if training.schedule is not None and not isinstance(training.schedule, ReduceLROnPlateau):
        training.schedule.step()


# ---- what a task changes in the model, only for the time of a processor ----


@contextmanager
def _with_buffers(model: Any, buffers: dict[str, Any]) -> Iterator[None]:
    def swap() -> None:
        for name, buffer in buffers.items():
            path, _, attribute = name.rpartition(".")
            own = model.get_submodule(path)._buffers
            buffers[name] = own[attribute].detach() if own[attribute].requires_grad else own[attribute]
            own[attribute] = buffer

    swap()
    try:
        yield
    finally:
        swap()


@contextmanager
def _evaluating(model: Any) -> Iterator[None]:
    modes = {module: module.training for module in model.modules()}
    model.eval()
    try:
        yield
    finally:
        for module, mode in modes.items():
            module.training = mode


def _scalar(loss: Any) -> Any:
    if not torch.is_tensor(loss) or loss.numel() != 1:
        what = f"a tensor of the shape {tuple(loss.shape)}" if torch.is_tensor(loss) else f"a {type(loss).__name__}"
        raise UsageError(f"the loss function has returned {what}: return the mean loss of the batch, as a tensor")
    return loss.to(torch.promote_types(loss.dtype, torch.float32))  # bfloat16 would round its share
