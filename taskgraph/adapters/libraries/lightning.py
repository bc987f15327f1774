"""`taskgraph.protect` for the `Trainer` of Lightning, tested with 2.6. A step is one batch of `fit`.

Counters drive its loops. So it sets itself up, and these are restored in place with the rest before its first batch.
Its own resume would begin the loader anew, and lose the metrics of the epoch.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from taskgraph.adapters import require, wrap, wrapped
from taskgraph.errors import UsageError
from taskgraph.state.register import Marker, register, scratch

_TESTED = "Lightning 2.6"


class _Rest:
    """The numbers that the trainer and its loops hold by themselves."""

    def __init__(self, trainer: Any) -> None:
        self.places = [
            (trainer, "should_stop"),
            (trainer, "accumulate_grad_batches"),
            (trainer.fit_loop.epoch_loop, "_batches_that_stepped"),
            (trainer._logger_connector, "_first_loop_iter"),
        ]

    def save(self) -> list[Any]:
        return [getattr(*place) for place in self.places]

    def restore(self, values: list[Any]) -> None:
        for (owner, name), value in zip(self.places, values, strict=True):
            setattr(owner, name, value)


def _state_of(trainer: Any) -> dict[str, Any]:
    loop, metrics = trainer.fit_loop.epoch_loop, trainer._logger_connector
    return {
        "model": trainer.model,
        "optimizers": trainer.optimizers,
        "schedulers": [one.scheduler for one in trainer.lr_scheduler_configs],
        "scaler": getattr(trainer.precision_plugin, "scaler", None),
        "callbacks": [one for one in trainer.callbacks if one is not trainer.progress_bar_callback],
        "loggers": trainer.loggers,
        "progress": [
            trainer.fit_loop.epoch_progress,
            loop.batch_progress,
            loop.scheduler_progress,
            loop.automatic_optimization.optim_progress,
            loop.manual_optimization.optim_step_progress,
            loop.val_loop.batch_progress,
        ],
        "results": [loop._results, loop.val_loop._results],
        "metrics": [metrics._callback_metrics, metrics._logged_metrics, metrics._progress_bar_metrics],
        "rest": [_Rest(trainer)],
        "scratch": [scratch(one) for one in (trainer, trainer.strategy)],
    }


class _Fit:
    """One call of `Trainer.fit`. Its methods wrap those of the loops."""

    def __init__(self, trainer: Any, steps: Callable[..., Marker], ending: ExitStack) -> None:
        self._trainer, self._steps, self._ending = trainer, steps, ending
        self._marker: Marker | None = None
        self._has_ended = False

    def advance_epoch(self, plain: Callable[[], None]) -> None:
        from taskgraph.adapters.libraries._replay import Epoch

        if self._marker is None:
            self._epoch = Epoch(self._trainer.fit_loop._combined_loader.flattened, self._trainer.datamodule)
        self._epoch.begin(self._trainer.current_epoch)
        plain()
        if self._has_ended:
            raise StopIteration

    def advance_batch(self, plain: Callable[[Any], None], batches: Any) -> None:
        if self._marker is None:
            self._restore(batches)
        else:
            next(self._marker)
        self._epoch.fetch()
        plain(batches)

    def _restore(self, batches: Any) -> None:
        trainer, first = self._trainer, self._trainer.current_epoch
        self._marker = self._ending.enter_context(self._steps(None, epoch=vars(self._epoch), **_state_of(trainer)))
        if next(self._marker, None) is None:
            self._has_ended = True
            raise StopIteration
        for loader in trainer.fit_loop._combined_loader.flattened:
            for sampler in (
                getattr(loader, "sampler", None),
                getattr(getattr(loader, "batch_sampler", None), "sampler", None),
            ):
                getattr(sampler, "set_epoch", int)(self._epoch.number)
        self._epoch.replay(lambda: self._epoch.number == first or iter(batches), lambda: next(batches))

    def end(self, plain: Callable[[], None]) -> None:
        self._ending.close()
        plain()


def _protect(trainer: Any, steps: Callable[..., Marker]) -> None:
    loop = trainer.fit_loop
    require(_TESTED, loop, "advance", "on_run_end", "_combined_loader")
    require(_TESTED, loop.epoch_loop, "advance", "_results", "_batches_that_stepped")
    require(_TESTED, trainer._logger_connector, "_callback_metrics", "_logged_metrics", "_first_loop_iter")
    if trainer.reload_dataloaders_every_n_epochs:
        raise UsageError("tg.protect cannot resume a Trainer with reload_dataloaders_every_n_epochs=: leave it out")
    if (name := type(trainer.strategy).__name__).startswith(("DeepSpeed", "FSDP")):
        raise UsageError(f"tg.protect cannot resume a Trainer with {name}: use DDP, or its own checkpoints")

    def fit(plain: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        ending = ExitStack()
        call = _Fit(trainer, steps, ending)
        with (
            wrapped(loop, advance=call.advance_epoch, on_run_end=call.end),
            wrapped(loop.epoch_loop, advance=call.advance_batch),
            ending,
        ):
            plain(*arguments, **keywords)

    wrap(trainer, "fit", fit)


register(_Rest, save=_Rest.save, restore=_Rest.restore)
for _package in "lightning.pytorch", "pytorch_lightning":
    register(f"{_package}.Trainer", protect=_protect)
