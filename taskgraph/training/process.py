"""What a process computes in a step, for all of its tasks. `learner` says in which order."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import compress
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from taskgraph.core.tasks.context import Context
from taskgraph.errors import UsageError
from taskgraph.graph.random_streams import call_seeded
from taskgraph.training.buffers import advice_on_buffers, pack, unpack
from taskgraph.training.evaluation import Scores, checked_metrics, joined, means_of
from taskgraph.training.gradients import FlatGradient, Gradients, join_sparse, take_sparse
from taskgraph.training.heap import KeptHeap
from taskgraph.training.layout import CHUNK_ON_CPU
from taskgraph.training.loading import Workers, on_device
from taskgraph.training.losses import Suspicion, suspicion_of
from taskgraph.training.parameters import has_hooks, is_elementwise, takes_sparse
from taskgraph.training.sliced_step import SlicedStep, in_dtype_of
from taskgraph.training.slices import Slices, return_to_optimizers, state_withheld
from taskgraph.training.tensors import FlatViews, as_tensor
from taskgraph.training.training import Training

log = logging.getLogger(__name__)


class Totals(NamedTuple):
    """The numbers that the tasks add up in a step.

    Attributes
    ----------
    loss
        The loss times its weight or, without one, times its share of the samples.
    weighted, unweighted
        The number of losses of each kind.
    """

    loss: float = 0.0
    weight: float = 0.0
    weighted: float = 0.0
    unweighted: float = 0.0
    processes: float = 0.0


@dataclass
class CurrentStep:
    """What the tasks of a process leave for each other within one step. None of it is saved.

    Attributes
    ----------
    contexts
        Those of the tasks that this process runs.
    total
        The summed gradient, if this process runs all tasks.
    totals, used
        The sums over all tasks, and whether each dense parameter has a gradient.
    whole
        The summed gradients of the parameters that are not sliced, by name.
    rows
        The summed row of each task, with its slices. Once it is stepped, it holds its changes.
    scale
        The factor that turns a sum into the clipped mean.
    """

    number: int
    contexts: dict[int, Context] = field(default_factory=dict)
    total: FlatGradient | None = None
    totals: Totals | None = None
    used: Sequence[float] = ()
    whole: dict[str, Any] = field(default_factory=dict)
    rows: dict[int, tuple[Any, Slices]] = field(default_factory=dict)
    scale: float | None = None


class TrainingProcess:
    """Computes gradients and updates. `trainer` is passed to the user's functions.

    Attributes
    ----------
    output
        The context that takes what the user's code logs or defers now. None: that is dropped, because another process
        runs the same code, or because the call is only a check.
    buffers_of_samples
        The buffers with a part for each sample, such as a hidden state. They are meant to differ between tasks.
    on_suspicion
        Is told if the divisors of the tasks' losses differ, before the step changes any weight.
    is_strict
        Whether `refuse` raises.
    directory
        That of the job on this host, under a launcher.
    tasks_cooperate
        False while a replay is recorded or played. What a task puts must then not depend on the others in its process.
    """

    def __init__(self, training: Training, trainer: object, *, is_strict: bool) -> None:
        self.training, self.recipe, self._trainer = training, training.recipe, trainer
        self.step = CurrentStep(-1)
        self.output: Context | None = None
        self.tasks_cooperate, self.uses_workers = False, bool(self.recipe.workers)
        self.directory: Path | None = None
        self.heap = KeptHeap(is_wanted=training.parameters.device.type == "cpu")
        self._workers: Workers | None = None
        self._gradients: Gradients | None = None
        self._revision = 0
        self._may_draw = bool(self.recipe.schedules) or not all(map(is_elementwise, self.recipe.optimizers))
        self._modes: dict[Any, bool] = {}
        self._warned: set[str] = set()
        self.is_strict = is_strict
        self.on_suspicion: Callable[[Suspicion], None] | None = None
        self.buffers_of_samples: set[str] = set()

    def reset(self) -> None:
        """Drop what belongs to an interrupted step, or to the tasks that this process has run so far."""
        self.step, self._gradients = CurrentStep(-1), None
        if self._workers is not None:
            self._workers.close()
            self._workers = None
        self.heap.release()

    def free_gradients(self) -> None:
        """Free the buffers of the gradient between two steps. A further step would allocate them again."""
        self._gradients = self.step.total = None
        self.heap.release()

    def enter(self, ctx: Context) -> None:
        """Take note of a task. All tasks of a process compose a step before any of them computes."""
        if self.step.number != ctx.epoch:
            self.step = CurrentStep(ctx.epoch)
        self.step.contexts[ctx.task_id] = ctx

    def is_first(self, task: int) -> bool:
        """Return whether a task is the one that speaks for this process."""
        return self.tasks_cooperate and task == next(iter(self.step.contexts))

    def warn(self, subject: str, text: str) -> None:
        """Print a warning once, in the process of task 0."""
        if subject not in self._warned and 0 in self.step.contexts:
            log.warning("%s", text)
        self._warned.add(subject)

    def refuse(self, subject: str, text: str) -> None:
        """End the job because its result would be wrong, or warn if the user has accepted that risk."""
        if self.is_strict:
            raise UsageError(text)
        self.warn(subject, text)

    # ---- micro-batches ----

    @property
    def workers(self) -> Workers:
        """The processes that load for the tasks of this one."""
        if self._workers is None:
            self._workers = Workers(self.recipe, self.training.batches, list(self.step.contexts), self.directory)
        return self._workers

    def call(self, function: Callable[[Any, Any], Any], batch: Any) -> Any:
        """Call ``loss`` or ``metrics``."""
        device = self.training.parameters.device
        if self.recipe.autocast is None:
            return function(self.recipe.model, on_device(batch, device))
        with torch.autocast(device.type, self.recipe.autocast):
            return function(self.recipe.model, on_device(batch, device))

    def differentiate(self, task: int, loss: Any, factor: float) -> tuple[FlatGradient | None, dict[str, Any]]:
        """Differentiate `factor` times a loss. Return what `Gradients.add` does, and the sparse gradients."""
        parameters, layout = self.training.parameters, self.training.layout
        if self._gradients is None or self._revision != self.training.revision:
            self._gradients = Gradients(parameters, layout, self.step.contexts if self.tasks_cooperate else ())
            self._sliced_step = SlicedStep(parameters, layout)
            self._whole_views = FlatViews([parameters.by_name[name] for name in layout.whole])
            self._untrained = sorted(parameters.by_name.keys() - {*layout.dense, *layout.sparse})
            self._revision = self.training.revision
        for parameter in parameters.by_name.values():
            if parameter.grad is not None:  # the loss function has called ``backward`` itself, for a further term
                parameter.grad = parameter.grad * factor if factor else None
        flat = self._gradients.add(task, loss * factor if factor else None)
        if flat is not None and flat.is_total:
            self.step.total = flat
        for name in self._untrained:
            if parameters.by_name[name].grad is not None:
                parameters.by_name[name].grad = None
                if name in parameters.owners:
                    raise UsageError(f"loss has set requires_grad of {name}: unfreeze parameters in after_step instead")
        embeddings = {name: parameters.by_name[name] for name in layout.sparse}
        return flat, {name: take_sparse(one) for name, one in embeddings.items() if one.grad is not None}

    # ---- the summed gradient ----

    def receive(self, common: Mapping[str, Any]) -> None:
        """Take the results that are the same for all tasks, by the tags of their collectives."""
        step, parameters, layout = self.step, self.training.parameters, self.training.layout
        numbers = common["totals"].tolist()
        step.totals, step.used = Totals(*numbers[: len(Totals._fields)]), numbers[len(Totals._fields) :]
        if step.totals.weighted and step.totals.unweighted:
            raise UsageError("loss returned a weight for only some micro-batches of a step: return one for all")
        divisors = {task: one for task, one in enumerate(common.get("divisors", ())) if one is not None}
        if self.on_suspicion and 0 in step.contexts and (suspicion := suspicion_of(divisors)):
            self.on_suspicion(suspicion)
        digests = [one for one in common.get("digests", ()) if one is not None]
        if digests and (advice := advice_on_buffers(digests, self.buffers_of_samples)):
            self.warn("buffers", advice)
        if layout.whole:
            total = common["whole"] if step.total is None else step.total.whole
            flat = torch.asarray(total, device=parameters.device, copy=True)  # aligned alike in every process
            views = self._whole_views.of(flat)
            step.whole = dict(compress(zip(layout.whole, views, strict=True), step.used[len(layout.sliced) :]))
        for name in layout.sparse:
            if parts := [task[name] for task in common["sparse"] if name in task]:
                step.whole[name] = join_sparse(parameters.by_name[name], parts)

    def squared_norm(self, task: int) -> float:
        """Return a task's part of the squared norm of the sum. Short pieces keep the rounding error small."""
        if self.recipe.clip_norm is None:
            return 0.0
        tensors = [self.step.rows[task][0]] if task in self.step.rows else []
        if task == 0:
            tensors += [one.coalesce().values() if one.is_sparse else one for one in self.step.whole.values()]
        pieces = [piece for one in tensors for piece in (one.reshape(-1).split(CHUNK_ON_CPU) if one.is_cpu else [one])]
        norms = torch.stack([torch.linalg.vector_norm(piece) for piece in pieces]).tolist() if pieces else []
        return float(sum(norm * norm for norm in norms))

    def step_rows(self, squared_norm: float) -> None:
        """Find the scale of the gradient, and step the rows of this process, if any. Each then holds its changes."""
        step, clip_norm = self.step, self.recipe.clip_norm
        assert step.totals is not None
        step.scale = 1 / (step.totals.weight or 1)
        if clip_norm is not None:  # as in `clip_grad_norm_`
            step.scale *= min(clip_norm / (math.sqrt(squared_norm) * step.scale + 1e-6), 1.0)
        self._sliced_step.step(step.rows, step.used, step.scale, step.number)

    # ---- the updates, which run once in each process ----

    def change_layout(self, training: Training, unsliced: Sequence[Slices]) -> None:
        """Leave only the state of whole parameters with the optimizers, now that the tasks have their new slices."""
        parameters = training.parameters
        return_to_optimizers(unsliced, parameters)
        for name, _ in training.layout.sliced:
            parameters.owners[name][0].state.pop(parameters.by_name[name], None)
        training.progress.layout = tuple(training.layout)

    def finish_step(self, tags: Sequence[str], training: Training, *values: Any) -> None:
        """Change the weights and the buffers, given the results of the collectives with some tags."""
        recipe, step, received = self.recipe, self.step, dict(zip(tags, values, strict=True))
        if training.layout.sliced:
            changes = enumerate(received["changes"])
            rows = (step.rows.pop(task)[0] if task in step.rows else as_tensor(row) for task, row in changes)
            self._sliced_step.apply(rows, step.used)
        else:
            self.receive(received)
            self.step_rows(self.squared_norm(0))
        if buffers := unpack(received["buffers"]) if training.buffers else {}:
            training.buffers.fill(buffers)
        training.progress.replaced_buffers = ()
        self._report_step()

        evaluates = recipe.evaluates_after(step.number + 1)
        if recipe.after_step is not None or evaluates or any(map(has_hooks, recipe.optimizers)):
            self._run_users_code(0, buffers, self._step_optimizers)
        elif self._may_draw:
            call_seeded((recipe.seed, "training", step.number, 0), self._step_optimizers)
        elif step.whole:
            self._step_optimizers()
        training.progress.step = step.number + 1
        self.heap.after_step()

    def _report_step(self) -> None:
        step, progress, totals = self.step, self.training.progress, self.step.totals
        assert totals is not None
        loss = totals.loss if totals.unweighted else totals.loss / (totals.weight or math.nan)
        self._log({"loss": loss, "lr": float(self.recipe.optimizers[0].param_groups[0].get("lr") or 0.0)})
        if any(step.used) or step.whole:
            progress.has_learned = True
            return
        causes = "Check that the loss is not detached, and that the optimizer has the parameters of this model"
        if not totals.unweighted and not totals.weight:
            causes = "The weight of the loss was 0 for the whole batch"
        if step.number + 1 == self.recipe.steps and not progress.has_learned:
            raise UsageError(f"no parameter got a gradient in any step, so nothing was trained. {causes}")
        self.warn("gradient", f"no parameter got a gradient in step {step.number + 1}. {causes}")

    def _step_optimizers(self) -> None:
        """Do what follows ``backward`` in a plain loop. Sliced parameters have no gradient here, and so are skipped."""
        recipe, step, parameters = self.recipe, self.step, self.training.parameters
        gradients, step.whole = step.whole, {}
        for name, total in gradients.items():
            gradient = total if step.scale == 1 else total.mul_(step.scale)
            if gradient.is_sparse and not takes_sparse(*parameters.owners[name]):
                gradient = gradient.to_dense()
            parameters.by_name[name].grad = in_dtype_of(parameters.by_name[name], gradient)
        for optimizer in recipe.optimizers:
            _step(optimizer)
        changed = {}
        for name, gradient in gradients.items():
            parameter = parameters.by_name[name]
            parameter.grad = None
            changed[name] = parameter.data.index_select(0, gradient._indices()[0]) if gradient.is_sparse else parameter
        parameters.check_finite(changed, step.number)
        for schedule in recipe.schedules:
            if not isinstance(schedule, ReduceLROnPlateau):
                schedule.step()
        self.training.progress.step = step.number + 1
        if recipe.after_step is not None:
            with state_withheld(self._sliced_step.optimizers):
                recipe.after_step(self._trainer)
        if recipe.evaluates_after(step.number + 1):
            self._modes = {module: module.training for module in recipe.model.modules()}
            recipe.model.eval()

    def finish_evaluation(self, training: Training, tasks: Sequence[Scores]) -> None:
        """Compute the metrics, and return to training."""
        self._run_users_code(1, unpack(pack(training.buffers.of_model())), lambda: self._conclude(tasks))

    def _conclude(self, tasks: Sequence[Scores]) -> None:
        recipe, metrics = self.recipe, means_of(tasks)
        if recipe.after_eval is not None:
            with state_withheld(self._sliced_step.optimizers):
                own = checked_metrics(recipe.after_eval(self._trainer, metrics | joined(tasks)))
            metrics = own | {name: mean for name, mean in metrics.items() if name not in own}
        self._log({f"eval_{name}": value for name, value in metrics.items()})
        for schedule in recipe.schedules:
            if isinstance(schedule, ReduceLROnPlateau):
                if not metrics:
                    raise UsageError("ReduceLROnPlateau needs a metric: return one from after_eval")
                schedule.step(next(iter(metrics.values())))
        for module, mode in self._modes.items():  # parents come first, and switch their children too
            if module.training != mode:
                module.train(mode)

    def _run_users_code(self, number: int, buffers: Mapping[str, Any], function: Callable[[], None]) -> None:
        """Call a function that may change any of the user's objects, given copies of the model's buffers."""
        training = self.training
        self.output = self.step.contexts.get(0)
        try:
            call_seeded((self.recipe.seed, "training", self.step.number, number), function)
        finally:
            self.output = None
        training.refresh()
        training.progress.replaced_buffers += tuple(training.buffers.differing_from(buffers))
        for parameter in training.parameters.by_name.values():
            parameter.grad = None
        dense = {name: training.parameters.by_name[name] for name in training.layout.dense}
        training.parameters.check_finite(dense, self.step.number)

    def _log(self, numbers: Mapping[str, float]) -> None:
        self.training.progress.metrics.update(numbers)
        if (ctx := self.step.contexts.get(0)) is not None:
            ctx.log(**numbers)


def _step(optimizer: Any) -> None:
    try:
        optimizer.step()
    except Exception as error:
        # Nearly all optimizers accept a closure, so only a step shows that one insists on it.
        if "closure" in str(error).lower() or "'NoneType' object is not callable" in str(error):
            error.add_note(
                f"The trainer passes no closure. If {type(optimizer).__name__} needs one, protect your own loop with "
                "tg.steps instead."
            )
        raise
