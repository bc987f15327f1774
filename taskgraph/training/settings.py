"""Let the script's edits win over a checkpoint.

A checkpoint records the settings with which its script began: the plain values in the model, the optimizers, the
schedules and the declared state. A setting with which this script begins differently has been edited. All others keep
their saved values, because training may have changed them.
"""

from __future__ import annotations

import json
import re
import warnings
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from types import BuiltinFunctionType, FunctionType
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from taskgraph.core.protocol.paths import listed
from taskgraph.errors import UsageError
from taskgraph.state.comparing.clocks import is_reading
from taskgraph.state.cpython.names import numbers_in
from taskgraph.state.finding.digest import checksum
from taskgraph.state.finding.entries import Missing
from taskgraph.state.source import released_digests
from taskgraph.texts import shown_change
from taskgraph.training.buffers import digests_of
from taskgraph.training.holders import PLAIN, UNSET, ArrayCopy, Elements, Holder, HookTable, StreamPosition
from taskgraph.training.layout import ParameterLayout
from taskgraph.training.scan import Scan
from taskgraph.training.training import Training

_DERIVED = re.compile(r"\._last_lr|\.base_lrs|\.step$|\['initial_lr'\]|\['params'\]")
"""Settings that follow from others, and need no mention."""
_FORM, _TRAINED = "the form of ", ".requires_grad"
_BUFFER = "the initial value of "
_MOST_LISTED = 12
_LARGEST_SETTING = 1 << 46
"""A larger integer is taken for a hash or an address, which differs between runs without any edit."""


class _Setting(NamedTuple):
    """The text of a value, the saved object that it belongs to, and where it lies, if it can be assigned."""

    text: str
    root: str = ""
    holder: Holder | None = None
    key: Any = None


class ScriptSettings:
    """The settings of the script, at the start of its job."""

    def __init__(self, training: Training, trainer: object) -> None:
        self._training, recipe = training, training.recipe
        self._names = {parameter: name for name, parameter in training.parameters.by_name.items()}
        self._objects = recipe.saved_objects()
        self._schedules = {
            name: value
            for name, value in self._objects.items()
            if any(getattr(value, "optimizer", None) is optimizer for optimizer in recipe.optimizers)
        }
        self._positions = {name: getattr(schedule, "last_epoch", 0) for name, schedule in self._schedules.items()}
        self._holders: dict[str, list[Holder]] = {}
        known = {id(trainer), *map(id, self._objects.values())}
        for name, value in self._objects.items():
            scan = Scan({name: value}, {}, known - {id(value)})
            known |= scan.saved_objects.keys()
            # A lambda may read the length of its schedule from a global variable.
            self._holders[name] = [one for one in scan.digested if _has_settings(one, name in self._schedules)]
        self._numbers_in = released_digests.numbers_in
        self._as_released = {path: setting.text for path, setting in self._find()}
        """The texts that an earlier release has recorded under this Python. Those of functions may differ."""
        self._numbers_in = numbers_in
        self._settings = dict(self._find())
        self._buffers = self._digests_of_buffers()
        self.recorded = json.dumps({path: setting.text for path, setting in self._settings.items()} | self._buffers)

    def _digests_of_buffers(self) -> dict[str, str]:
        buffers = digests_of(self._training.buffers.of_model(), version=4)  # as in all checkpoints
        return {_BUFFER + name: f"{digest:x}" for name, digest in buffers.items()}

    def _find(self) -> Iterator[tuple[str, _Setting]]:
        training, recipe = self._training, self._training.recipe
        arguments = {
            "batch_size": recipe.batches.batch_size,
            "clip_norm": recipe.clip_norm,
            "autocast": recipe.autocast,
        }
        arguments |= {"drop_last": recipe.batches.drop_last, "shuffle": recipe.batches.seed is not None}
        for name, value in arguments.items():
            yield name, _Setting(repr(value))
        for name, parameter in training.parameters.by_name.items():
            yield _FORM + name, _Setting(f"{parameter.dtype} {list(parameter.shape)} with strides {parameter.stride()}")
            yield name + _TRAINED, _Setting(repr(parameter.requires_grad))
        for root, holders in self._holders.items():
            is_optimizer = root.startswith("optimizer")
            yield _FORM + root if is_optimizer else root, _Setting(self._text(self._objects[root]), root)
            for holder in holders:
                for key, value in holder.found.items():
                    if type(value) is list and not isinstance(holder, Elements):  # its own holder tells more
                        yield f"the type of {holder.path_of(key)}", _Setting("list", root, holder, key)
                    else:
                        yield holder.path_of(key), _Setting(self._text_in(holder, value), root, holder, key)

    def _text_in(self, holder: Holder, value: Any) -> str:
        if isinstance(holder, ArrayCopy):
            return repr(value.item())
        is_unordered = isinstance(holder.target, set) or holder.path.endswith("['params']")
        if is_unordered:
            return f"{len(value)} items #{checksum(sorted(map(self._text, value))):x}"
        return self._text(value[1::2] if isinstance(holder, HookTable) else value)

    def _text(self, value: Any) -> str:
        if isinstance(value, int) and abs(value) > _LARGEST_SETTING:
            return "a large integer"
        if isinstance(value, PLAIN):
            return repr(value.item() if isinstance(value, np.generic) else value)
        if isinstance(value, list | tuple):
            text = f"[{', '.join(map(self._text, value))}]"
            return text if len(text) < 200 else f"{len(value)} items #{checksum(text):x}"
        if isinstance(value, partial):
            return f"partial{self._text([value.func, *value.args])}"
        if isinstance(value, FunctionType):
            numbers = [one for one in self._numbers_in(value.__code__) if type(one) is not bool]
            return value.__name__ + self._text([*numbers, *(value.__defaults__ or ())])
        if isinstance(value, BuiltinFunctionType | type):
            return value.__name__
        if isinstance(value, torch.nn.Module):
            return type(getattr(value, "_orig_mod", value)).__name__
        return self._names.get(value, "Tensor") if torch.is_tensor(value) else type(value).__name__

    def of_optimizers(self) -> dict[str, int]:
        """Return a digest of each setting of the optimizers, by path."""
        own = (
            path for path, one in self._settings.items() if one.root.startswith("optimizer") and "param_groups" in path
        )
        return {path: checksum(self._settings[path].text) for path in own if not _DERIVED.search(path)}

    def digests(self, *, without: str | None = None, as_released: bool = False) -> tuple[int, int]:
        """Return a digest of the settings that tell two trials apart, and one of the others, such as lengths.

        The second leaves out the saved object that `without` names.
        """
        rates, others = {}, {}
        for path, (text, root, holder, key) in self._settings.items():
            text = self._as_released[path] if as_released else text
            if holder is not None and type(value := holder.found[key]) is float and is_reading(value) and value % 1:
                continue
            is_scheduled = holder is not None and key == "lr" and "initial_lr" in holder.found
            is_rate = holder is None or root.startswith("optimizer") or isinstance(holder.found[key], float)
            if is_rate and not is_scheduled and root not in self._schedules:
                rates[path] = text
            elif root != without:
                others[path] = text
        return checksum(sorted(rates.items())), checksum(sorted(others.items()))

    # ---- a resume ----

    def check_fit(self, recorded: str) -> None:
        """Raise UsageError if the parameters or the optimizers are not those of a checkpoint."""
        before = {path: text for path, text in json.loads(recorded).items() if path.startswith(_FORM)}
        now = {path: one.text for path, one in self._settings.items() if path.startswith(_FORM)}
        for path in before | now:
            if before.get(path) != now.get(path):
                raise UsageError(
                    f"{path.removeprefix(_FORM)} is {now.get(path, 'missing')} in the script, but "
                    f"{before.get(path, 'missing')} in the checkpoint. Undo that edit, or start a new job with another "
                    "name=; tg.load_checkpoint(path)[0]['training.model'] has the saved weights"
                )

    def overridden_buffers(self) -> list[str]:
        """Return the buffers with which the script begins differently. Call this before `apply_edits`.

        They keep their saved values: a random projection without a seed looks like an edit, but the weights need it.
        """
        before, restored = json.loads(self._training.progress.settings), self._digests_of_buffers()
        paths = (path for path, own in self._buffers.items() if own not in (before.get(path, own), restored.get(path)))
        return [path.removeprefix(_BUFFER) for path in paths]

    def apply_edits(self) -> list[str]:
        """Assign the edited settings, once the objects are restored. Return a description of each change."""
        progress = self._training.progress
        before, progress.settings = json.loads(progress.settings), self.recorded
        before |= {
            path: self._settings[path].text for path, one in self._as_released.items() if before.get(path) == one
        }
        edited = {path: setting for path, setting in self._settings.items() if before.get(path) != setting.text}
        removed = [path for path in before if path not in self._settings and not re.search(r"[. ]|\]\[", path)]
        steps = {name: self._steps_made_by(name) for name in self._schedules}
        rates = {id(group): group.get("lr") for one in self._training.recipe.optimizers for group in one.param_groups}
        self._assign(edited)
        removed += self._drop_missing()
        notes = _described(edited, before) + [f"{path} is removed" for path in removed if not _DERIVED.search(path)]
        for name, optimizer in self._objects.items():
            if isinstance(optimizer, torch.optim.Optimizer):
                own = {root: steps[root] for root, one in self._schedules.items() if one.optimizer is optimizer}
                has_lost_schedule = any(path.startswith("schedule") for path in removed)
                if has_lost_schedule or any(one.root in own or _is_rate_of(name, one) for one in edited.values()):
                    is_replayed = all(count is not None for count in own.values()) and bool(own or has_lost_schedule)
                    notes += self._replay(name, own) if is_replayed else self._scale_rates(name, before, rates)
        return notes

    def _assign(self, edited: Mapping[str, _Setting]) -> None:
        frozen = set()
        for path, (text, _, holder, key) in edited.items():
            if holder is not None and holder.is_saved:
                holder.write(key, holder.found[key])
            elif path.endswith(_TRAINED):
                self._training.parameters.by_name[path.removesuffix(_TRAINED)].requires_grad_(text == "True")
                frozen.add(path.removesuffix(_TRAINED))
        if frozen:  # a layer that the user has frozen should no longer cost memory or traffic
            layout = ParameterLayout(*self._training.progress.layout)
            kept = (name for name in (*layout.dense, *layout.sparse) if name not in frozen)
            self._training.progress.layout = tuple(ParameterLayout(whole=tuple(kept), tasks=0))

    def _drop_missing(self) -> list[str]:
        """Remove what the checkpoint refers to and the script no longer makes. Return the paths."""
        paths = []
        for holder in (holder for holders in self._holders.values() for holder in holders):
            for key, value in holder.read().items():
                if isinstance(value, Missing):
                    holder.write(key, holder.found.get(key, UNSET))
                    if key not in holder.found:
                        paths.append(holder.path_of(key))
        return paths

    def _steps_made_by(self, name: str) -> int | None:
        """Return how often a schedule has been stepped, or None if it needs more than ``step()`` to get there."""
        schedule = self._schedules[name]
        if isinstance(schedule, ReduceLROnPlateau):
            return None
        if name.startswith("schedule"):
            return self._training.progress.step
        made = getattr(schedule, "last_epoch", None) if isinstance(schedule, LRScheduler) else None
        return made - self._positions[name] if isinstance(made, int) else None

    def _replay(self, name: str, steps: Mapping[str, int | None]) -> list[str]:
        """Advance the script's schedules of an optimizer from their start."""
        for root in name, *steps:
            for change in [change for holder in self._holders[root] if holder.is_saved for change in holder.changes()]:
                if root != name or "lr" in change.path:
                    change.holder.write(change.key, change.before)
        with warnings.catch_warnings(action="ignore"):  # that the optimizer has made no step
            for step in range(max((count or 0 for count in steps.values()), default=0)):
                for root, count in steps.items():
                    if step < (count or 0):
                        self._schedules[root].step()
        return [f"so the learning rate is now {_rates_of(self._objects[name])}"]

    def _scale_rates(self, name: str, before: Mapping[str, str], saved: Mapping[int, Any]) -> list[str]:
        """Keep the factor by which training has changed an edited rate, as a scheduler that cannot be replayed does."""
        is_scaled = False
        for at, group in enumerate(self._objects[name].param_groups):
            path = f"{name}.param_groups[{at}][{'initial_lr' if 'initial_lr' in group else 'lr'!r}]"
            with suppress(KeyError, TypeError, ValueError, ZeroDivisionError):  # the script's value stands
                old, new = float(before[path]), float(self._settings[path].text)
                if isinstance(rate := saved[id(group)], float) and rate != old:
                    group["lr"], is_scaled = rate * (new / old), True
        rates = _rates_of(self._objects[name])
        return [f"the learning rate keeps the factor that training applied, so it is now {rates}"] if is_scaled else []


def _has_settings(holder: Holder, is_of_schedule: bool) -> bool:
    if isinstance(holder, ArrayCopy):  # tensors come from the checkpoint, but a rate may be one too
        return ".param_groups[" in holder.path and not holder.target.ndim
    return (holder.is_saved or is_of_schedule) and not isinstance(holder, StreamPosition)


def _is_rate_of(optimizer: str, setting: _Setting) -> bool:
    return setting.root == optimizer and setting.holder is not None and "lr" in setting.holder.path_of(setting.key)


def _rates_of(optimizer: Any) -> str:
    return " and ".join(dict.fromkeys(f"{float(group.get('lr') or 0):.6g}" for group in optimizer.param_groups))


def _described(edited: Mapping[str, _Setting], before: Mapping[str, str]) -> list[str]:
    """Describe edits. Equal ones, such as the dropout of all layers, are listed together."""
    alike: dict[str, list[str]] = {}
    for path in [path for path in edited if not _DERIVED.search(path)] or edited:
        if path in before:
            alike.setdefault(" -> ".join(shown_change(before[path], edited[path].text)), []).append(path)
        elif path.rpartition(".")[0] not in edited and not path.startswith("the type of "):
            alike.setdefault("new", []).append(path)
    notes = [f"{listed(paths)}: {change}" for change, paths in alike.items()]
    return notes[:_MOST_LISTED] + ([f"{len(notes) - _MOST_LISTED} more"] if len(notes) > _MOST_LISTED else [])
