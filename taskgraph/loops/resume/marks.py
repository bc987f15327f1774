"""The record of a loop from which a restarted function finds its way."""

from __future__ import annotations

import os
from typing import Any, NamedTuple

from taskgraph.state import random_state
from taskgraph.state.packed import Packed

Orders = tuple[tuple[str, tuple[str, ...]], ...]
"""The paths of some lists, each with the names of its items."""


class Mark(NamedTuple):
    """A loop on the way to the current step.

    Attributes
    ----------
    step
        The step from which the loop runs again. None: the loop yields no step.
    steps
        Number of steps. After a failure it counts, and not what the restarted function gives to ``comm.steps``.
    state, random
        The state of the loop and of the generators of random numbers before this step, or after the loop.
    loop
        The name of the loop.
    start
        How the loop began (`taskgraph.loops.resume.edits.Start`).
    around
        The variables of the plain loops around this one, if they are numbers or text, when it began.
    items
        How a loop over other items than numbers finds its place (`taskgraph.loops.steps.items`).
    has_inner
        Whether a loop over `taskgraph.steps` has had others within it.
    last_item
        A checksum of the item before this step, or 0.
    iterator
        If the state contains the iterator of the loop: a checksum of how that began. Otherwise 0.
    directories
        The working directory when the loop began, and now (`taskgraph.loops.steps.working_directory`). None: not known.
    lists
        The lists that the loop iterates over, each a `taskgraph.loops.steps.saved_list.SavedList` as a plain tuple.
    orders
        The lists of tensors as the loop began (`taskgraph.loops.steps.tensor_lists`).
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
        """Return a mark that stays the same when the program changes its arrays."""
        return self._replace(state=self.state.frozen())
