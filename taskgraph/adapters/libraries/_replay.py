"""Bring the loader of a trainer back to its place in an epoch, by drawing the batches again."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from numbers import Number
from typing import Any

import numpy as np
import torch

from taskgraph.adapters import not_protected
from taskgraph.state.register import register


class _Numbers:
    """The numbers among the attributes of some objects, such as the strength of an augmentation. Their data stays."""

    def __init__(self, owners: Iterable[object]) -> None:
        self._attributes = [vars(one) for one in owners if hasattr(one, "__dict__")]

    def save(self) -> list[dict[str, object]]:
        return [{name: one for name, one in own.items() if isinstance(one, Number)} for own in self._attributes]

    def restore(self, saved: list[dict[str, object]]) -> None:
        for own, numbers in zip(self._attributes, saved, strict=False):
            own.update(numbers)


def _data_sets(loader: object) -> Iterator[object]:
    inner = [getattr(loader, "dataset", None), *getattr(loader, "datasets", ())]
    for one in (one for one in inner if one is not None and one is not loader):
        yield one
        yield from _data_sets(one)


class Epoch:
    """How far an epoch is, and the random numbers from which its batches follow. It is part of the state.

    Parameters
    ----------
    makers
        What has made the loaders. Its numbers are saved, like those of the data sets.

    Attributes
    ----------
    number, fetches
        The epoch, and how often its loader was asked.
    """

    def __init__(self, loaders: Sequence[Any], *makers: object) -> None:
        if any(getattr(getattr(one, "base_dataloader", one), "persistent_workers", False) for one in loaders):
            why = "one with persistent workers, whose random numbers tg.protect cannot save"
            not_protected("the loader of the trainer", why, "Leave out persistent_workers=True")
        self._numbers = _Numbers([*makers, *(one for loader in loaders for one in _data_sets(loader))])
        owners = [one for loader in loaders for one in (loader, getattr(loader, "sampler", None))]
        found = [getattr(one, "generator", None) for one in owners]
        self._generators = [torch.default_generator, *(one for one in found if isinstance(one, torch.Generator))]
        self.begin(0)

    def begin(self, number: int) -> None:
        """Note that the loader is about to get its iterator."""
        self.number, self.fetches = number, 0
        self._at_start = self._at_first = self._at_last = self._random()

    def fetch(self) -> None:
        """Note that it is about to be asked."""
        self._at_last = self._random()
        if not self.fetches:  # a sampler draws its seed now
            self._at_first = self._at_last
        self.fetches += 1

    def replay(self, start: Callable[[], object], fetch: Callable[[], object]) -> None:
        """Make the same calls again. The last one has the same random numbers, since a loader may be a batch ahead."""
        now, numbers = self._random(), self._numbers.save()
        self._set(self._at_start)
        start()
        for at in range(self.fetches):
            if at in (0, self.fetches - 1):
                self._set(self._at_last if at else self._at_first)
            fetch()
        self._set(now)
        self._numbers.restore(numbers)

    def _random(self) -> tuple[Any, ...]:
        return random.getstate(), np.random.get_state(), *(one.get_state() for one in self._generators)

    def _set(self, states: tuple[Any, ...]) -> None:
        random.setstate(states[0])
        np.random.set_state(states[1])
        for generator, state in zip(self._generators, states[2:], strict=True):
            generator.set_state(state)


register(_Numbers, save=_Numbers.save, restore=_Numbers.restore)
