"""Tell trials apart by what they optimize: their layers, their loss and its coefficients.

A finished job must still be recognized when it is given more steps. So integers do not count, which may be lengths, nor
do flags, the script's options that are texts, and the bodies of functions that have a name.
"""

from __future__ import annotations

from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType

import torch

from taskgraph.state.digest import checksum
from taskgraph.training.holders import Cell, Holder
from taskgraph.training.recipe import Recipe
from taskgraph.training.scan import Scan

OBJECTIVE = "objective"
"""The key under which checkpoints store the digest."""
_NAMED = FunctionType, BuiltinFunctionType, MethodType, type
_LARGEST_COEFFICIENT = 1e6
"""A larger number is taken for a time stamp."""


def digest_of_objective(recipe: Recipe, trainer: object) -> int:
    """Return a digest of the callables, coefficients and choices that the model and the loss use."""
    known = {id(one) for one in (trainer, *recipe.optimizers, *recipe.schedules)}
    found = {("loss", _name_of(recipe.loss)), ("model", _name_of(recipe.model))}
    for holder in Scan({"model": recipe.model}, {"loss": recipe.loss}, known).digested:
        for key, value in holder.found.items():
            if callable(value):
                found.add((holder.path_of(key), _name_of(value)))
            elif _is_choice(holder, value):
                found.add((holder.path_of(key), str(value)))
    return checksum(sorted(found))


def _is_choice(holder: Holder, value: object) -> bool:
    if isinstance(value, str):  # such as the name of an activation, but no path
        return value.isidentifier() and (holder.is_stateful or isinstance(holder, Cell))
    return isinstance(value, float) and abs(value) < _LARGEST_COEFFICIENT


def _name_of(function: object) -> str:
    if isinstance(function, partial):
        return _name_of(function.func)
    if isinstance(function, FunctionType) and function.__code__.co_name == "<lambda>":
        return " ".join(function.__code__.co_names)
    function = getattr(function, "_orig_mod", function) if isinstance(function, torch.nn.Module) else function
    return function.__name__ if isinstance(function, _NAMED) else type(function).__name__
