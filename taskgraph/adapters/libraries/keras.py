"""Keras 3, tested with 3.16 on PyTorch and JAX: all state is in variables. Under `protect` an epoch is a step."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

from taskgraph.adapters import declare, declare_parts, instances_of, require, without_drawing, words, wrap, wrapped
from taskgraph.errors import UsageError
from taskgraph.state.saving.register import Marker, register, scratch

_keras = sys.modules["keras"]


def _values(variables: Sequence[Any]) -> list[Any]:
    return [_keras.ops.convert_to_numpy(one) for one in variables]


def _assign(variables: Sequence[Any], values: Sequence[Any]) -> None:
    if len(variables) != len(values):
        when = words().before_the_loop
        raise UsageError(f"it has {len(variables)} variables, but {len(values)} were saved: build it {when}")
    for variable, value in zip(variables, values, strict=True):
        variable.assign(value)


def _layers_of(layer: Any) -> list[Any]:
    return [layer, *(one for inner in getattr(layer, "layers", ()) for one in _layers_of(inner))]


def _parts_of(layer: Any) -> list[Any]:
    """Return what `variables` of a layer covers. Metrics and optimizers are not among it."""
    require("Keras 3.16", layer, "_flatten_layers", "_seed_generators")
    layers = layer._flatten_layers()
    return [*layers[1:], *(one for inner in layers for one in inner._seed_generators), *layer.variables]


def _save_layer(layer: Any) -> dict[str, Any]:
    optimizer = getattr(layer, "optimizer", None)
    return {
        "variables": _values(layer.variables),
        "optimizer": None if optimizer is None else _save_optimizer(optimizer),
        "trainable": [one.trainable for one in _layers_of(layer)],
        "build": layer.get_build_config(),
    }


def _restore_layer(layer: Any, state: dict[str, Any]) -> None:
    if not layer.built and state["build"]:  # the first step has built it
        layer.build_from_config(state["build"])
    if [one.trainable for one in _layers_of(layer)] != state["trainable"]:
        for one, is_trainable in zip(_layers_of(layer), state["trainable"], strict=True):
            one.trainable = is_trainable
    _assign(layer.variables, state["variables"])
    if state["optimizer"] is not None:
        if state["optimizer"]["built"] and not layer.optimizer.built:
            layer.optimizer.build(layer.trainable_variables)
        _restore_optimizer(layer.optimizer, state["optimizer"])
        if state["optimizer"]["built"]:
            wrap(layer, "_symbolic_build", _build_again)


def _build_again(build: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
    """Let `fit` build the loss and the metrics again. The first run has drawn the batch for that in its first step."""
    with without_drawing():
        build(*arguments, **keywords)


def _save_optimizer(optimizer: Any) -> dict[str, Any]:
    trained = [one.path for one in getattr(optimizer, "_trainable_variables", ())]
    return {"built": optimizer.built, "variables": _values(optimizer.variables), "trained": trained}


def _restore_optimizer(optimizer: Any, state: dict[str, Any]) -> None:
    if state["built"] and not optimizer.built and (paths := state.get("trained")):  # the first step has built it
        found = [one for one in instances_of(_keras.Variable) if one.path in paths]
        if sorted(one.path for one in found) == sorted(set(paths)):
            optimizer.build(sorted(found, key=lambda one: paths.index(one.path)))
    _assign(optimizer.variables, state["variables"])


class _Fit:
    """One call of `Model.fit`."""

    def __init__(self, model: Any, steps: Callable[..., Marker], epochs: range, callbacks: list[Any]) -> None:
        self._model, self._epochs, self._callbacks = model, epochs, callbacks
        self._shuffles: dict[str, int] = {}
        self._data: Any = None
        self.marker = steps(len(epochs), "epoch", callbacks=callbacks, shuffles=self._shuffles)

    def build(self, plain: Callable[..., None], iterator: Any = None, **keywords: Any) -> None:
        self._data = self._data or getattr(iterator, "data_adapter", None)  # the first is that of the training
        plain(iterator=iterator, **keywords)

    def restore(self, logs: object) -> None:
        """Restore, after the other callbacks have reset themselves."""
        self._model._initial_epoch = self._epochs.start + next(self.marker, len(self._epochs))
        self._model.history = next(one for one in self._callbacks if isinstance(one, _keras.callbacks.History))
        vars(self._data).update(self._shuffles)

    def begin_epoch(self, epoch: int, logs: object) -> None:
        if epoch > self._model._initial_epoch:
            if hasattr(self._data, "_epoch"):  # the order of an array follows from it
                self._shuffles["_epoch"] = self._data._epoch
            next(self.marker)


def _protect(model: Any, steps: Callable[..., Marker]) -> None:
    require("Keras 3.16", model, "_initial_epoch", "_symbolic_build")

    def fit(plain: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        call = inspect.signature(plain).bind(*arguments, **keywords)
        call.apply_defaults()
        given, of_keras = call.arguments, _keras.callbacks
        if given["steps_per_epoch"] is not None:
            raise UsageError(
                "with steps_per_epoch= each epoch starts where the previous one ended, and Keras cannot save that "
                "position: remove the argument"
            )
        callbacks = list(given["callbacks"] or ())
        if not any(isinstance(one, of_keras.History) for one in callbacks):
            callbacks.append(of_keras.History())
        run, ending = _Fit(model, steps, range(given["initial_epoch"], given["epochs"]), callbacks), ExitStack()
        first = of_keras.LambdaCallback(on_epoch_begin=run.begin_epoch, on_train_end=lambda logs: ending.close())
        given["callbacks"] = [first, *callbacks, of_keras.LambdaCallback(on_train_begin=run.restore)]
        with wrapped(model, _symbolic_build=run.build), ending:
            ending.callback(setattr, model, "_initial_epoch", None)
            ending.enter_context(run.marker)
            return plain(*call.args, **call.kwargs)

    wrap(model, "fit", fit)


def _save_variables(owner: Any) -> list[Any]:
    return _values(owner.variables)


def _restore_log(log: Any, keys: list[str] | None) -> None:
    """Let it make its writer again, without a second header."""
    log.keys, log.append_header = keys, log.append_header and keys is None


for _function in _keras.ops.less, _keras.ops.greater:  # callbacks take one later, and its attributes have its address
    scratch(_function)
register("keras.callbacks.CSVLogger", save=lambda log: log.keys, restore=_restore_log)
register("keras.Variable", save=_keras.ops.convert_to_numpy, restore=lambda variable, value: variable.assign(value))
register("keras.Layer", save=_save_layer, restore=_restore_layer)
register("keras.Optimizer", save=_save_optimizer, restore=_restore_optimizer)
register("keras.Metric", save=_save_variables, restore=lambda metric, values: _assign(metric.variables, values))
register("keras.Model", protect=_protect)
declare_parts("keras.Layer", _parts_of)
# A layer gives a tracker to each container among its attributes. That leads back into the layer, and a copy needs none.
declare("keras.src.utils.tracking.Tracker", handle=True, reduce_state=lambda _: (type(None), ()))
