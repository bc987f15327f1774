"""`taskgraph.protect` for the `Trainer` of Lightning, tested with 2.6. A step is one batch of `fit`.

Counters drive its loops. So it sets itself up, and these are restored in place with the rest before its first batch.
Its own resume would begin the loader anew, and lose the metrics of the epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from taskgraph.adapters import IfPossible, declare_layout, is_of_program, require, wrap, wrapped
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
            (trainer.fit_loop.epoch_loop.val_loop, "_seen_batches_per_dataloader"),
        ]

    def save(self) -> list[Any]:
        return [getattr(*place) for place in self.places]

    def restore(self, values: list[Any]) -> None:
        for (owner, name), value in zip(self.places, values, strict=False):  # an earlier release has saved fewer
            setattr(owner, name, value)


class _Versions:
    """The directories of the loggers. A relaunch begins the next version of each, and then goes on in the first."""

    def __init__(self, trainer: Any) -> None:
        self._loggers = trainer.loggers if trainer.is_global_zero else []
        self._fresh = self.save()

    def save(self) -> list[str]:
        return [str(one.log_dir) for one in self._loggers]

    def restore(self, saved: list[str]) -> None:
        for new, old in zip(map(Path, self._fresh), map(Path, saved), strict=False):
            if new != old and new.parent == old.parent and new.name.removeprefix("version_").isdigit():
                with suppress(OSError):  # it has a file of events, which goes away with it when the files go back
                    for name in "hparams.yaml", "config.yaml":
                        if (old / name).exists():
                            (new / name).unlink(missing_ok=True)
                    new.rmdir()


class _Stream:
    """The iterator of an iterable data set of the program. It may have read what steps have changed since.

    So it is saved with its variables, if it can be. Otherwise its batches are drawn again, like those of any loader.
    """

    def __init__(self, batches: Any, epoch: Any) -> None:
        self._batches, self._epoch = batches, epoch
        self.state = IfPossible()
        self.note()

    def _places(self) -> list[tuple[object, str]]:
        mode = getattr(self._batches.iterator, "_iterator", None)
        iterators = getattr(mode, "iterators", [])
        fetcher: Any = getattr(iterators[0], "_dataset_fetcher", None) if len(iterators) == 1 else None
        if not (hasattr(fetcher, "dataset_iter") and hasattr(self._batches, "batches")):
            return []
        if not is_of_program(type(fetcher.dataset).__module__):
            return []
        of_loader = [(fetcher, name) for name in ("dataset", "dataset_iter", "ended")]
        return [*of_loader, (mode, "_idx"), *((self._batches, name) for name in ("batches", "fetched", "done"))]

    def note(self) -> None:
        """Let the state show where the iterator is now."""
        self.state.items[:] = [(self._epoch.number, self._epoch.fetches), *(getattr(*one) for one in self._places())]

    def go_on(self) -> bool:
        """Put the restored iterator into its place. Return False if there is none."""
        at, *values = self.state.items
        places = self._places()
        if not places or len(values) != len(places) or at != (self._epoch.number, self._epoch.fetches):
            return False
        for (owner, name), value in zip(places, values, strict=True):
            setattr(owner, name, value)
        return True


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
        "versions": [_Versions(trainer)],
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
            self._stream.note()
            next(self._marker)
        self._epoch.fetch(self._batching)
        plain(self._noted(batches))

    def _noted(self, batches: Any) -> Any:
        """Return what stands for the fetcher. The loop tells by its class if the module draws the batches itself."""
        return self._epoch.noted(batches) if hasattr(batches, "batches") else batches

    def _restore(self, batches: Any) -> None:
        from taskgraph.adapters.libraries._replay import batching_of_all, watched_data

        trainer, first = self._trainer, self._trainer.current_epoch
        self._stream = _Stream(batches, self._epoch)
        data = watched_data(trainer.fit_loop._combined_loader.flattened, trainer.datamodule)
        self._batching = batching_of_all(trainer.fit_loop._combined_loader.flattened)
        marker = self._steps(
            None, "batch", epoch=vars(self._epoch), stream=self._stream.state, data=data, **_state_of(trainer)
        )
        self._marker = self._ending.enter_context(marker)
        if next(self._marker, None) is None:
            self._has_ended = True
            raise StopIteration
        if self._epoch.carry_over(marker, self._batching):
            batches_of_epoch = trainer.fit_loop.epoch_loop.batch_progress.current
            vars(batches_of_epoch).update(dict.fromkeys(vars(batches_of_epoch), self._epoch.fetches))
        for loader in trainer.fit_loop._combined_loader.flattened:
            for sampler in (
                getattr(loader, "sampler", None),
                getattr(getattr(loader, "batch_sampler", None), "sampler", None),
            ):
                getattr(sampler, "set_epoch", int)(self._epoch.number)
        if not self._stream.go_on():
            self._epoch.replay(lambda: self._epoch.number == first or iter(batches), lambda: next(self._noted(batches)))

    def end(self, plain: Callable[[], None]) -> None:
        self._ending.close()
        plain()


def _protect(trainer: Any, steps: Callable[..., Marker]) -> None:
    loop = trainer.fit_loop
    require(_TESTED, loop, "advance", "on_run_end", "_combined_loader")
    require(_TESTED, loop.epoch_loop, "advance", "_results", "_batches_that_stepped")
    require(_TESTED, loop.epoch_loop.val_loop, "_seen_batches_per_dataloader")
    require(_TESTED, trainer._logger_connector, "_callback_metrics", "_logged_metrics", "_first_loop_iter")
    if trainer.reload_dataloaders_every_n_epochs:
        raise UsageError(
            "tg.protect cannot resume a Trainer with reload_dataloaders_every_n_epochs=: remove that argument"
        )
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


def _layout(trainer: Any) -> Iterator[tuple[Any, Any]]:
    """Yield what another number of ranks gets of a trainer. Each rank has metrics of its own for the epoch so far."""
    yield "progress", "same"
    yield from ((name, "own") for name in ("epoch", "results", "metrics", "loggers"))
    yield from ((one, "own") for one in trainer.callbacks if not is_of_program(type(one).__module__))


register(_Rest, save=_Rest.save, restore=_Rest.restore)
register(_Versions, save=_Versions.save, restore=_Versions.restore)
for _package in "lightning.pytorch", "pytorch_lightning":
    register(f"{_package}.Trainer", protect=_protect)
    declare_layout(f"{_package}.Trainer", _layout)
