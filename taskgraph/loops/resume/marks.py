"""Define the saved state of one loop. A restarted function uses these marks to get back to its current step."""

from __future__ import annotations

import os
from typing import Any

from taskgraph.data_classes import NamedTuple
from taskgraph.state.objects import random_state
from taskgraph.state.objects.packed import Packed

Orders = tuple[tuple[str, tuple[str, ...]], ...]
"""The path of each list of tensors, with the names of its items in order."""


class Mark(NamedTuple):
    """The saved state of the current loop, or of a loop that encloses or precedes it.

    Attributes
    ----------
    step
        The step at which the loop resumes, or None if it has no steps left to run.
    steps
        The number of steps. After a failure, it overrides what the restarted function passes to ``comm.steps``.
    state, random
        The loop's variables and the random number generators, before `step` or after the loop.
    loop
        The name of the loop.
    start
        The loop's encoded initial state (`taskgraph.state.saving.edits.Start`).
    around
        The numbers and strings that the variables of enclosing plain loops held when this loop began.
    items
        The position of a loop over items other than numbers (`taskgraph.loops.steps.items`).
    has_inner
        Whether a loop over `taskgraph.steps` has contained other such loops.
    last_item
        A checksum of the item before `step`, or 0.
    iterator
        A checksum of the initial state of the loop's iterator, if that is part of `state`. Otherwise 0.
    directories
        The working directory at the start of the loop and now (`taskgraph.loops.steps.working_directory`), if known.
    lists
        The lists that the loop iterates over, each a `taskgraph.loops.steps.saved_list.SavedList` as a plain tuple.
    orders
        The initial order of the lists of tensors (`taskgraph.loops.steps.tensor_lists`).
    """

    step: int | None
    steps: int | None
    state: Packed
    random: random_state.States
    loop: str
    start: bytes
    around: dict[str, object]
    items: bytes = b""
    has_inner: bool = False
    last_item: int = 0
    iterator: int = 0
    directories: tuple[str, str] | None = None
    lists: tuple[tuple[Any, ...], ...] = ()
    orders: Orders = ()

    def mentions(self, name: str) -> bool:
        """Return whether a file name occurs in the variables, the lists or the working directory."""
        pickles, encoded = (self.state, *(copy for _, copy in self.lists)), os.fsencode(name)
        parts = (part for one in pickles for part in (one.pickled, *one.large) if isinstance(part, bytes))
        return any(encoded in part for part in parts) or any(name in path for path in self.directories or ())

    def frozen(self) -> Mark:
        """Return a copy that does not change when the program modifies its arrays."""
        return self._replace(state=self.state.frozen())
