"""Keras 3, tested with 3.16 on PyTorch and JAX: all state is in variables. Under `protect` an epoch is a step."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Any

from taskgraph.errors import UsageError
from taskgraph.loop.adapters._hooks import require, wrap
from taskgraph.loop.state.register import Marker, register, scratch

_keras = sys.modules["keras"]


def _values(variables: Sequence[Any]) -> list[Any]:
    return [_keras.ops.convert_to_numpy(one) for one in variables]


def _assign(variables: Sequence[Any], values: Sequence[Any]) -> None:
    if len(variables) != len(values):
        raise UsageError(f"it has {len(variables)} variables, and had {len(values)}: build it before the loop")
    for variable, value in zip(variables, values, strict=True):
        variable.assign(value)


def _layers_of(layer: Any) -> list[Any]:
    return [layer, *(one for inner in getattr(layer, "layers", ()) for one in _layers_of(inner))]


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


def _save_optimizer(optimizer: Any) -> dict[str, Any]:
    return {"built": optimizer.built, "variables": _values(optimizer.variables)}


def _restore_optimizer(optimizer: Any, state: dict[str, Any]) -> None:
    _assign(optimizer.variables, state["variables"])


def _protect(model: Any, steps: Callable[..., Marker]) -> None:
    require("Keras 3.16", model, "_initial_epoch")

    def fit(plain: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        call = inspect.signature(plain).bind(*arguments, **keywords)
        call.apply_defaults()
        given, first, last = call.arguments, call.arguments["initial_epoch"], call.arguments["epochs"]
        if given["steps_per_epoch"] is not None:
            raise UsageError("with steps_per_epoch= an epoch begins where the last has ended, which Keras cannot save")
        callbacks = list(given["callbacks"] or ())
        if not any(isinstance(one, _keras.callbacks.History) for one in callbacks):
            callbacks.append(_keras.callbacks.History())
        marker, start = steps(max(last - first, 0), callbacks=callbacks), last

        def begin(logs: object) -> None:  # after the other callbacks have reset themselves
            nonlocal start
            start = model._initial_epoch = first + next(marker, last - first)
            model.history = next(one for one in callbacks if isinstance(one, _keras.callbacks.History))

        with ExitStack() as stack:
            stack.callback(setattr, model, "_initial_epoch", None)
            ending = stack.enter_context(ExitStack())
            ending.enter_context(marker)
            before = _keras.callbacks.LambdaCallback(
                on_epoch_begin=lambda epoch, logs: epoch > start and next(marker),
                on_train_end=lambda logs: ending.close(),
            )
            given["callbacks"] = [before, *callbacks, _keras.callbacks.LambdaCallback(on_train_begin=begin)]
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
