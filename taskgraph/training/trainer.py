"""`Trainer`: check the arguments, and configure a job of `Learner` tasks. It imports PyTorch only when it is used."""

from __future__ import annotations

import os
from collections.abc import Callable
from numbers import Integral
from typing import Any

from taskgraph.config import from_environment
from taskgraph.errors import UsageError
from taskgraph.graph.job import Job
from taskgraph.state.register import scratch
from taskgraph.training.batches import BatchPlan


class Trainer(Job):
    """A job that trains a PyTorch model in parallel, to the same bits on any number of ranks.

    Every rank creates the same model and optimizer, and calls `start`. Where `is_main` is then true, the model has its
    trained weights.

    Parameters
    ----------
    model, optimizer
        A ``torch.nn.Module`` on its device, and any optimizer that needs no closure. Seed PyTorch before you create the
        model. One in evaluation mode is switched to training mode.
    data
        The samples: anything with ``len(data)`` and ``data[index]``, such as a map-style ``Dataset`` or a tensor.
    loss
        Called as ``loss(model, batch)``. Returns the mean loss of the samples in `batch`.
    batch_size
        The number of samples in one step of the optimizer, over all ranks.
    tasks
        The number of micro-batches in a step. The job can use up to this many ranks.
    steps, passes
        How long to train: in steps of the optimizer, or in passes over `data`. Give one of them.
    schedule
        A learning rate scheduler of `optimizer`. It advances after each step; ``ReduceLROnPlateau`` instead gets the
        first metric of each evaluation.
    clip_norm
        The largest norm of the gradient, as for ``torch.nn.utils.clip_grad_norm_``.
    autocast
        ``torch.bfloat16`` for mixed precision.
    shuffle
        Whether each pass has its own random order, which follows from the option ``seed``.
    collate
        Turns a list of samples into a batch, like ``collate_fn`` of a ``DataLoader``.
    eval_data, eval_every
        Samples to evaluate after every `eval_every` steps, by default after each pass, and at the end.
    metrics
        Called in place of `loss` in an evaluation. Returns a mean over the batch, or a dict of these.
    shard_optimizer
        Whether to divide the state and the step of an elementwise optimizer, such as SGD or AdamW, among the tasks.
    name, **options
        As for `Job`, but ``backups`` is 1 by default. Options that count epochs count steps of the optimizer.

    Attributes
    ----------
    model : torch.nn.Module
        The model, which is trained in place.

    Raises
    ------
    UsageError
        An argument is not valid.
    """

    def __init__(
        self,
        model: Any,
        optimizer: Any,
        data: Any,
        loss: Callable[[Any, Any], Any],
        *,
        batch_size: int,
        tasks: int,
        steps: int | None = None,
        passes: int | None = None,
        schedule: Any = None,
        clip_norm: float | None = None,
        autocast: Any = None,
        shuffle: bool = True,
        collate: Callable[[list[Any]], Any] | None = None,
        eval_data: Any = None,
        eval_every: int | None = None,
        metrics: Callable[[Any, Any], Any] | None = None,
        shard_optimizer: bool = True,
        name: str = "training",
        **options: Any,
    ) -> None:
        from torch.utils.data import default_collate

        from taskgraph.training.flat import FlatGradient
        from taskgraph.training.learner import Evaluation, Learner, Recipe, Training, Workspace
        from taskgraph.training.optimizers import is_elementwise

        _check_numbers(batch_size, tasks, steps, passes, eval_every, clip_norm)
        _check_objects(model, optimizer, loss, schedule, autocast)
        samples = _length("data", data)
        steps = steps or (passes or 1) * -(-samples // batch_size)
        super().__init__(name, tasks, epochs=steps, random_streams=True, results="main", **_with_defaults(options))

        batches, evaluation = BatchPlan(samples, batch_size, tasks, self.config.seed if shuffle else None), None
        if eval_data is not None:
            in_order = BatchPlan(_length("eval_data", eval_data), batch_size, tasks, None)
            evaluation = Evaluation(eval_data, in_order, metrics or loss, eval_every or batches.steps_per_pass, steps)
        is_sharded = shard_optimizer and is_elementwise(optimizer)
        recipe = Recipe(data, batches, collate or default_collate, loss, clip_norm, autocast, is_sharded)

        self.model = model
        if not model.training:
            model.train()
        optimizer.zero_grad()
        flat, saved = FlatGradient(_trained_by(optimizer), tasks), model.state_dict()
        buffers = {name: buffer.clone() for name, buffer in model.named_buffers() if name in saved}
        workspace = scratch(Workspace(Training(model, optimizer, schedule), flat, buffers, evaluation))
        self.set_task_builder(lambda task_id: Learner(recipe, workspace))


def _with_defaults(options: dict[str, Any]) -> dict[str, Any]:
    remedies = {"epochs": "give passes= or steps=", "num_tasks": "give tasks="}
    for option in options.keys() & {*remedies, "random_streams", "results"}:
        raise UsageError(f"{option}={options[option]!r} is set by Trainer: {remedies.get(option, 'leave it out')}")
    # A slice of the optimizer belongs to one task, so only a backup lets it survive the loss of a host.
    return {"backups": 1} | options if from_environment("backups", os.environ) is None else options


def _check_numbers(batch_size: int, tasks: int, steps: Any, passes: Any, eval_every: Any, clip_norm: Any) -> None:
    optional = {"steps": steps, "passes": passes, "eval_every": eval_every}
    for name, value in ({"batch_size": batch_size, "tasks": tasks} | optional).items():
        if not (isinstance(value, Integral) and int(value) > 0) and not (value is None and name in optional):
            raise UsageError(f"{name}={value!r} is not a count: give an integer of at least 1")
    if (steps is None) == (passes is None):
        raise UsageError(f"steps={steps} and passes={passes} say how long to train: give exactly one of them")
    if batch_size < tasks:
        raise UsageError(f"batch_size={batch_size} counts the samples of all tasks: give at least tasks={tasks}")
    if clip_norm is not None and not clip_norm > 0:
        raise UsageError(f"clip_norm={clip_norm!r} is not positive: give None to leave the gradient as it is")


def _check_objects(model: Any, optimizer: Any, loss: Any, schedule: Any, autocast: Any) -> None:
    import torch

    if not isinstance(model, torch.nn.Module) or isinstance(model, torch.nn.parallel.DistributedDataParallel):
        raise UsageError(f"model is a {type(model).__name__}: give a torch.nn.Module that nothing has distributed")
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise UsageError(f"optimizer={optimizer!r:.60} is none: give one such as AdamW(model.parameters())")
    if isinstance(optimizer, torch.optim.LBFGS | torch.optim.SparseAdam):
        raise UsageError(f"{type(optimizer).__name__} needs more than one dense gradient in a step: use tg.steps")
    if not callable(loss) or (getattr(loss, "__module__", None) or "").startswith("torch.nn."):
        raise UsageError(f"loss={loss!r:.60} does not take the model and a batch: give lambda model, batch: ...")
    if schedule is not None and getattr(schedule, "optimizer", None) is not optimizer:
        raise UsageError(f"schedule={schedule!r:.60} is no scheduler of the optimizer: give LambdaLR(optimizer, ...)")
    if autocast not in (None, torch.bfloat16):
        raise UsageError(f"autocast={autocast!r} is not supported: give torch.bfloat16, which needs no scaling")


def _length(name: str, data: Any) -> int:
    if isinstance(data, dict | str) or not (hasattr(data, "__getitem__") and hasattr(data, "__len__") and len(data)):
        raise UsageError(f"{name} is a {type(data).__name__} without samples by index: give a map-style Dataset")
    return len(data)


def _trained_by(optimizer: Any) -> list[Any]:
    """Return the parameters that are not frozen. Each must fill its memory without gaps, and all be on one device."""
    parameters = [one for group in optimizer.param_groups for one in group["params"] if one.requires_grad]
    if len(devices := {str(parameter.device) for parameter in parameters}) != 1:
        raise UsageError(f"the parameters that require gradients are on the devices {sorted(devices)}: use exactly one")
    for parameter in parameters:
        if not parameter.permute(parameter.dim_order()).is_contiguous():
            parameter.data = parameter.data.contiguous()
    return list(dict.fromkeys(parameters))
