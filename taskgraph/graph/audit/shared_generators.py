"""Detect draws from the random number generators that all tasks of a process share."""

from __future__ import annotations

import pickle
import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import numpy as np

from taskgraph.graph.random_streams import generators_lock
from taskgraph.state import random_state
from taskgraph.state.kinds import kind_of

GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)


class SharedGenerators:
    """The global generators of libraries, and the generators among the global variables of the program.

    Parameters
    ----------
    variables
        The global variables.
    with_libraries
        False if the generators of libraries are seeded for each call, so that tasks may draw from them.
    """

    def __init__(self, variables: Mapping[str, object], *, with_libraries: bool) -> None:
        self._with_libraries = with_libraries
        self.of_program: dict[str, Any] = {
            name: value
            for name, value in variables.items()
            if type(value) in GENERATORS and not random_state.is_of_process(value)
        }
        self._before = self._positions()
        self._drawn: list[str] = []

    def drawn_from(self) -> list[str]:
        """Return the names of the generators that have changed since the last call, or since this object was made."""
        before, self._before = self._before, self._positions()
        drawn, self._drawn = self._drawn, []
        return [name for name, now in self._before.items() if name in drawn or before.get(name, now) != now]

    @contextmanager
    def overlooked(self) -> Iterator[None]:
        """Hide the draws that are made in this context from `drawn_from`."""
        self._drawn = self.drawn_from()
        try:
            yield
        finally:
            self._before = self._positions()

    @contextmanager
    def preserved(self) -> Iterator[None]:
        """Undo the draws that are made in this context."""
        with generators_lock, random_state.preserved():
            kinds = [(value, kind) for value in self.of_program.values() if (kind := kind_of(value)) is not None]
            of_program = [(value, kind, kind.content(value)) for value, kind in kinds]
            try:
                yield
            finally:
                for value, kind, content in of_program:
                    kind.fill(value, content)

    def _positions(self) -> dict[str, object]:
        with generators_lock:
            positions = random_state.positions() if self._with_libraries else {}
        return positions | {name: pickle.dumps(value) for name, value in self.of_program.items()}
