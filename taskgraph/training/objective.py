"""Tell trials apart by what they optimize: their layers, their loss, the values that these read, and their data.

A sweep that skips its finished trials looks just like a finished program that is run again with more steps, so only
these values can tell whether the new job is meant to continue the old one. They are compared strictly, because a job
that wrongly starts afresh says so and keeps the old checkpoint, whereas one that wrongly continues has a wrong result.
The exceptions are what differs between two runs of the same experiment: its length, paths, time stamps, and the options
that only other parts of the script read.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Iterable, Mapping
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType

import numpy as np
import torch

from taskgraph.state.adapter import libraries
from taskgraph.state.cpython.flow import code_within, digest_of_code
from taskgraph.state.digest import checksum
from taskgraph.training.holders import ArrayCopy, GlobalVariable, Holder, HookTable, digest_of
from taskgraph.training.recipe import Recipe
from taskgraph.training.scan import Scan

_VALUES = "its objective"
_CODE = f"its code in Python {sys.version_info.major}.{sys.version_info.minor}"
"""The bytecode of another version cannot be compared."""
_LENGTH = "the length "
"""Precedes the path of an integer that equals the number of steps or of passes, and may therefore grow with it."""
_LARGEST_NUMBER = 1e9
"""A larger number is taken for a time stamp or a hash."""


class Objective:
    """What a trainer optimizes, at the start of its job.

    Parameters
    ----------
    weights
        A digest of the initial weights. Like all other arrays, they count only if the script has seeded PyTorch.
    """

    def __init__(self, recipe: Recipe, trainer: object, weights: int) -> None:
        known = {id(one) for one in (trainer, *recipe.optimizers, *recipe.schedules)}
        functions = {"loss": recipe.loss, "collate": recipe.collate}
        scan = Scan({"model": recipe.model}, functions, known)
        words = _words_in(scan.functions)
        self._code = checksum(sorted({digest_of_code(function.__code__) for function in scan.functions}))
        self._lengths = {recipe.steps, recipe.steps / recipe.batches.steps_per_pass}
        self._integers: dict[str, int] = {}
        """Those that the user's own code reads, by path."""
        self._texts = {(name, _text_of(one)) for name, one in (functions | {"model": recipe.model}).items()}
        self._texts |= {(function.__name__, _text_of(function)) for function in scan.functions}
        self._texts.add(("samples", str(recipe.batches.samples)))
        for holder in scan.holders:
            self._add(holder, words)
        if libraries.generators["torch"].is_seeded():
            arrays = [digest_of(one.found) for one in scan.holders if isinstance(one, ArrayCopy) and not one.is_saved]
            self._texts.add(("arrays", str([weights, digest_of(recipe.data, only_arrays=True), *sorted(arrays)])))

    def _add(self, holder: Holder, words: Collection[str]) -> None:
        if isinstance(holder, HookTable):  # its keys differ from run to run, and `Scan.functions` has the hooks
            return
        is_layer = isinstance(holder.target, dict) and "_modules" in holder.target
        for key, value in holder.found.items():
            # The loss may reach all options of the script, as in ``args.alpha``, of which it names only its own.
            is_named = not isinstance(key, str) or key in words or isinstance(holder, GlobalVariable)
            if is_named and type(value) is int and abs(value) < _LARGEST_NUMBER:
                self._integers[holder.path_of(key)] = value
            elif (is_named or is_layer or callable(value) or isinstance(value, float)) and (text := _text_of(value)):
                self._texts.add((holder.path_of(key), text))

    def digests(self) -> dict[str, int]:
        """Return what a checkpoint stores."""
        lengths = {path: value for path, value in self._integers.items() if value in self._lengths}
        digests = {_VALUES: self._digest_without(lengths), _CODE: self._code}
        return digests | {_LENGTH + path: value for path, value in lengths.items()}

    def matches(self, saved: Mapping[str, int]) -> bool:
        """Return whether a checkpoint with these digests has the same objective, or does not tell."""
        if _VALUES not in saved:
            return True
        lengths = {key.removeprefix(_LENGTH): value for key, value in saved.items() if key.startswith(_LENGTH)}
        return (
            saved[_VALUES] == self._digest_without(lengths)
            and saved.get(_CODE, self._code) == self._code
            and all(self._integers.get(path) in (old, *self._lengths) for path, old in lengths.items())
        )

    def _digest_without(self, lengths: Collection[str]) -> int:
        integers = sorted(item for item in self._integers.items() if item[0] not in lengths)
        return checksum((sorted(self._texts), integers))


def _words_in(functions: Iterable[FunctionType]) -> set[str]:
    """Return the names of the attributes and of the keys that some functions may read."""
    codes = (code for function in functions for code in (function.__code__, *code_within(function.__code__)))
    return {word for code in codes for word in (*code.co_names, *code.co_consts) if isinstance(word, str)}


def _text_of(value: object) -> str:
    """Return a text that is the same in each run of an experiment. It is empty if the value does not count."""
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, int | float):
        return repr(value) if abs(value) < _LARGEST_NUMBER else ""
    if isinstance(value, str):
        return "" if os.sep in value else repr(value)
    if isinstance(value, list | tuple):
        return ", ".join(filter(None, (_text_of(one) for one in value if not isinstance(one, list))))
    if isinstance(value, partial):
        return _text_of((value.func, *value.args, *sorted(value.keywords.items())))
    if isinstance(value, FunctionType):
        return _text_of((value.__name__, value.__defaults__, *sorted((value.__kwdefaults__ or {}).items())))
    if isinstance(value, BuiltinFunctionType | MethodType | type):
        return value.__name__
    if isinstance(value, torch.nn.Module):
        value = getattr(value, "_orig_mod", value)
    return type(value).__name__ if callable(value) else ""
