"""`Trainer`, the public class. It imports PyTorch only when it is used."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, SupportsFloat

from taskgraph.core.definition import JobDefinition
from taskgraph.core.protocol.pulse import OwnProgress
from taskgraph.core.stored.after_job import PROGRAM_END
from taskgraph.core.system.launcher import Launched
from taskgraph.core.system.origin import add_package_of
from taskgraph.core.watch.console.reporter import Reporter
from taskgraph.errors import UsageError
from taskgraph.graph.base_definition import GraphDefinition
from taskgraph.graph.base_job import GraphJob
from taskgraph.notices import say
from taskgraph.state.objects import random_state
from taskgraph.state.registry.adapter import load_adapters
from taskgraph.training.batches import BatchPlan
from taskgraph.training.recipe import Recipe
from taskgraph.training.sampler import PassSampler

if TYPE_CHECKING:
    from taskgraph.training.process import TrainingProcess

log = logging.getLogger(__name__)


class Trainer(GraphJob):
    """A job that trains a PyTorch model in parallel, as a plain loop would, to the same bits on any number of ranks.

    Every rank creates the same model, optimizer and data, and calls `start`.

    Parameters
    ----------
    model
        A ``torch.nn.Module`` on its device. Seed PyTorch before you create it. If it is in evaluation mode, the trainer
        calls ``model.train()``.
    optimizer
        An optimizer that needs no closure, or a list of them, which step in their order.
    data
        The samples: anything with ``len(data)`` and ``data[index]``, such as a map-style ``Dataset`` or a tensor.
    loss
        Called as ``loss(model, batch)`` for each micro-batch. Returns the mean loss of its samples. If the mean is over
        something else, such as tokens, it returns ``(mean, weight)``, where the weight is what the mean was divided by.
    batch_size
        The number of samples in one step of the optimizer, over all ranks.
    tasks
        The number of micro-batches in a step. The job can use up to this many ranks.
    steps, passes
        How long to train: in steps of the optimizer, or in passes over `data`. Pass one of them.
    schedule
        A learning rate scheduler, or a list of them. It advances after each step; ``ReduceLROnPlateau`` instead gets
        the first metric of each evaluation.
    clip_norm
        The largest norm of the gradient, as for ``torch.nn.utils.clip_grad_norm_``.
    autocast
        ``torch.bfloat16`` for mixed precision.
    shuffle
        Whether each pass has its own random order, which follows from the option ``seed``.
    sampler
        Chooses the samples of each pass, in place of `shuffle`: a ``Sampler`` or another iterable of indices, or a
        function that returns one for the number of a pass. Every pass must have the same length.
    drop_last
        Whether to leave out the short batch at the end of a pass.
    collate
        Turns a list of samples into a batch, like ``collate_fn`` of a ``DataLoader``.
    workers
        The number of processes that load the coming micro-batches for each rank. It does not affect the result.
    state
        Further objects to save and to restore in place, by name: whatever `after_step` and `after_eval` change.
    after_step
        Called as ``after_step(trainer)`` after the optimizers and schedules have stepped. It runs in every process, and
        again if a failure repeats the step, so use `on_commit` to print or save.
    eval_data, eval_every
        Samples to evaluate after every `eval_every` steps, by default after each pass, and after the last step.
    metrics
        Called in place of `loss` in an evaluation. Returns a mean, ``(mean, weight)``, or a dict of these. With
        `after_eval`, the dict may also hold tensors, arrays or lists with an item for each sample.
    after_eval
        Called as ``after_eval(trainer, outputs)``, in the same way as `after_step`, while the model is in evaluation
        mode. `outputs` has the results of `metrics` for all samples. It may return a dict of further metrics.
    shard_optimizer
        Whether to divide the state and the step of an elementwise optimizer, such as SGD or AdamW, among the tasks.
        By default they are divided if more than 262,144 weights are trained.
    deterministic
        Whether to use PyTorch's deterministic kernels during `start`. Without them, the bits may differ between runs.
    check_loss
        Whether to test, by some extra calls of `loss` and `metrics`, that micro-batches add up to their batch, and to
        refuse the job if they do not. False accepts the difference.
    name, **options
        As for `Job`, but ``backups`` is 1 by default. Options that count epochs count steps of the
        optimizer.

    Attributes
    ----------
    model : torch.nn.Module
        The model, which is trained in place.
    step : int
        The number of finished steps.
    steps, steps_per_pass : int
        The number of steps in the job, and in one pass.
    metrics : dict
        The last ``loss`` and ``lr``, and the ``eval_`` metrics of the last evaluation.
    is_main : bool
        Whether the job has finished, and this is the one process that should print or store the model.

    Raises
    ------
    UsageError
        An argument is not valid.

    Examples
    --------
    >>> trainer = tg.Trainer(model, optimizer, data, loss, batch_size=64, tasks=8, passes=5)  # doctest: +SKIP
    >>> status = trainer.start()  # doctest: +SKIP
    """

    _process: TrainingProcess | None = None
    _is_running = False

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
        sampler: Callable[[int], Iterable[int]] | Iterable[int] | None = None,
        drop_last: bool = False,
        collate: Callable[[list[Any]], Any] | None = None,
        workers: int = 0,
        state: Mapping[str, object] | None = None,
        after_step: Callable[[Trainer], object] | None = None,
        eval_data: Any = None,
        eval_every: int | None = None,
        metrics: Callable[[Any, Any], Any] | None = None,
        after_eval: Callable[[Trainer, dict[str, Any]], Mapping[str, SupportsFloat] | None] | None = None,
        shard_optimizer: bool | None = None,
        deterministic: bool = True,
        check_loss: bool = True,
        name: str = "training",
        **options: Any,
    ) -> None:
        from taskgraph.training import arguments

        optimizers, schedules = arguments.as_list(optimizer), arguments.as_list(schedule)
        arguments.check_numbers(batch_size, tasks, steps, passes, eval_every, workers, clip_norm)
        arguments.check_objects(model, optimizers, schedules, autocast)
        arguments.check_functions(loss, collate=collate, after_step=after_step, metrics=metrics, after_eval=after_eval)
        if eval_data is not None:
            arguments.length_of("eval_data", eval_data)
        elif after_eval is not None:
            raise UsageError("after_eval would never be called: pass eval_data= too")
        super().__init__(name, tasks, random_streams=True, results="all", **arguments.with_defaults(options))

        seed, samples = self._config.seed, arguments.length_of("data", data)
        batches = BatchPlan(samples, int(batch_size), int(tasks), seed if shuffle else None, bool(drop_last))
        chosen = None if sampler is None else PassSampler(sampler, seed, samples)
        if chosen is not None:
            batches = replace(batches, samples=chosen.length, sampler=chosen.indices)
        if not batches.steps_per_pass:
            raise UsageError(
                f"drop_last=True leaves no batch, since {batches.samples} samples are fewer than "
                f"batch_size={batch_size}: remove it, or lower batch_size"
            )
        self.model, self.steps_per_pass = model, batches.steps_per_pass
        self.steps = int(steps or (passes or 1) * batches.steps_per_pass)
        self._config = replace(self._config, epochs=self.steps)
        add_package_of(loss)
        self._recipe = Recipe(
            model=model,
            optimizers=optimizers,
            schedules=schedules,
            state=arguments.checked_state(state),
            data=data,
            batches=batches,
            sampler=chosen,
            collate=collate,
            workers=int(workers),
            loss=loss,
            after_step=after_step,
            steps=self.steps,
            seed=seed,
            clip_norm=clip_norm,
            autocast=autocast,
            shard_optimizer=shard_optimizer,
            deterministic=deterministic,
            check_loss=check_loss,
            eval_data=eval_data,
            eval_every=eval_every or batches.steps_per_pass,
            metrics=metrics or loss,
            after_eval=after_eval,
        )
        if not model.training:  # already here, so that the script can still freeze a part by ``eval()``
            model.train()

    @property
    def step(self) -> int:
        """The number of finished steps: 0 in the first call of ``loss``, and 1 in the first of ``after_step``."""
        return 0 if self._process is None else self._process.training.progress.step

    @property
    def metrics(self) -> dict[str, float]:
        """The last ``loss`` and ``lr``, and the ``eval_`` metrics of the last evaluation."""
        return {} if self._process is None else dict(self._process.training.progress.metrics)

    def start(self) -> int:
        """Train the model as it is now. Call this on every rank.

        If the job finishes, every rank has the trained model, optimizers, schedules and state. The global random number
        generators are left as they were.

        Returns
        -------
        int
            The status, as for `Job.start`. It is 1 if the weights have become NaN or infinite, which raises nothing.
        """
        from taskgraph.training.environment import deterministic_kernels
        from taskgraph.training.parameters import Diverged

        load_adapters()
        self._is_running = True
        try:
            with random_state.preserved(), deterministic_kernels() if self._recipe.deterministic else nullcontext():
                status = super().start()
        except Diverged as error:
            log.error("job %r failed: %s", self._config.name, error)
            return PROGRAM_END.noted(self._config.name, 1)
        finally:
            self._is_running = False
            if self._process is not None:
                self._process.reset()
        if status == 0 and self._encoded is None:
            log.warning("the trained model has not reached this rank: use it only where trainer.is_main is true")
        if self._is_main and self._config.progress != "off":
            say(f"after step {self.step}: " + ", ".join(f"{name} {value:.4g}" for name, value in self.metrics.items()))
        return status

    def stop(self) -> None:
        """Make this step the last one, as for early stopping. The job counts as finished, with status 0."""
        if (ctx := self._running("stop").output) is not None:
            ctx.shutdown()

    def log(self, /, **numbers: SupportsFloat) -> None:
        """Record further numbers for this step, like `Context.log`. In ``loss``, each micro-batch records its own."""
        if self._is_running and (ctx := self._running("log").output) is not None:
            ctx.log(**numbers)

    def on_commit(self, function: Callable[..., object], *arguments: Any, **keywords: Any) -> None:
        """Call a function once for the whole job, when this step can no longer be rolled back.

        Use it in ``after_step`` or ``after_eval`` to print or to save. The arguments are copied at once, as by
        `Context.on_commit`, so pass ``model.state_dict()`` and not a function that reads the model later.
        """
        if (ctx := self._running("on_commit").output) is not None:
            ctx.on_commit(function, *arguments, **keywords)

    def _running(self, method: str) -> TrainingProcess:
        if self._process is None or not self._is_running:
            raise UsageError(f"trainer.{method} works only while start() runs: call it in after_step or after_eval")
        return self._process

    def _own_progress(self, epochs: int) -> OwnProgress:
        passes = -(-self.steps // self.steps_per_pass)
        return OwnProgress(
            "step", epochs, self.steps, f"pass {min(epochs // self.steps_per_pass + 1, passes)} of {passes}"
        )

    def _reporter(self, launched: Launched | None) -> Reporter:
        return Reporter(self._config, launched, own_progress=self._own_progress, epoch_name="step")

    def _program(self) -> JobDefinition:
        """Return the job for the engine."""
        from taskgraph.training.definition import TrainerDefinition

        return TrainerDefinition(self, self._new_process())

    def _program_for_replay(self, file_format: int) -> JobDefinition:
        from taskgraph.training.first_graph import FirstLearner

        return self._program() if file_format > 1 else GraphDefinition(self, partial(FirstLearner, self._new_process()))

    def _new_process(self) -> TrainingProcess:
        from taskgraph.training.process import TrainingProcess
        from taskgraph.training.training import Training

        if not self._recipe.model.training:
            self._recipe.model.train()
        training = Training(self._recipe)
        for parameter in training.parameters.by_name.values():
            parameter.grad = None
        self._process = TrainingProcess(training, self, is_strict=bool(self._config.strict))
        return self._process
