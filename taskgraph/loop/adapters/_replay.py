"""Bring the loader of a trainer back to its place in an epoch, by drawing the batches again."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
import torch


class Epoch:
    """How far an epoch is, and the random numbers from which its batches follow. It is part of the state.

    Attributes
    ----------
    number, fetches
        The epoch, and how often its loader was asked.
    """

    def __init__(self, loaders: Iterable[Any]) -> None:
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
        now = self._random()
        self._set(self._at_start)
        start()
        for at in range(self.fetches):
            if at in (0, self.fetches - 1):
                self._set(self._at_last if at else self._at_first)
            fetch()
        self._set(now)

    def _random(self) -> tuple[Any, ...]:
        return random.getstate(), np.random.get_state(), *(one.get_state() for one in self._generators)

    def _set(self, states: tuple[Any, ...]) -> None:
        random.setstate(states[0])
        np.random.set_state(states[1])
        for generator, state in zip(self._generators, states[2:], strict=True):
            generator.set_state(state)
