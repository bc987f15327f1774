"""Suggest code that protects or exempts an attribute of a task, and that works when it is pasted into `init`."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

import numpy as np

from taskgraph.core.tasks.context import Context
from taskgraph.core.tasks.framework import Framework
from taskgraph.core.tasks.task import Task
from taskgraph.state.attributes import ATOMS
from taskgraph.state.entries import is_ours
from taskgraph.state.kinds import kind_of
from taskgraph.state.pickling import pack
from taskgraph.state.remade import unsaveable
from taskgraph.state.walk import Unkeepable, reach


class Advice(NamedTuple):
    """The remedies for one attribute.

    Attributes
    ----------
    is_from_init
        Whether `init` has set the attribute.
    is_replaced
        Whether the attribute has been assigned another object since then.
    """

    name: str
    value: object
    is_from_init: bool
    is_replaced: bool

    def exempt(self) -> str:
        """Return how to declare that the result does not depend on the attribute, beginning with "write"."""
        if self._is_lasting:
            return f"write tg.scratch(self.{self.name})"
        return f"write {self._holder} = tg.scratch({self._dict}) and use {self._item} in its place"

    def protect(self) -> str:
        """Return how to protect the attribute, and the alternative."""
        name, value = self.name, self.value
        otherwise = f"If the result does not depend on what it holds, {self.exempt()}"
        if path := self._refused_part():
            return (
                f"{path} cannot be saved, so protect would refuse the object. Create it anew in each epoch, or keep "
                "epochs from using what earlier ones have left in it, such as a warm start. If you can read and set "
                f"that state, protect it with save= and load=. {otherwise}"
            )
        if not self._is_lasting or kind_of(value) is None:
            line = f'{self._holder} = framework.protect("{name}", {self._dict})'
            return f"In init, write\n    {line}\n  and use {self._item} in its place. {otherwise}"
        may_become_array = type(value) is not np.ndarray and (hasattr(value, "__array__") or hasattr(value, "append"))
        line = f'self.{name} = framework.protect("{name}", self.{name}{", copy=False" if may_become_array else ""})'
        return f"In init, write\n    {line}\n  and change it in place. {otherwise}"

    def save_and_load(self) -> str:
        """Return how to protect an object that only the program can save."""
        return (
            f'framework.protect("{self.name}", save=..., load=...) in init, with functions that return its state as '
            "bytes, and set it"
        )

    def _refused_part(self) -> str:
        """Return the path of a part that would make a snapshot fail, or an empty string."""
        roots = {f"self.{self.name}": self.value}
        for innermost, *_ in unsaveable(roots, pack, _is_of_job):
            return innermost.path
        try:
            deque(reach(roots, (Task, Framework, Context)), maxlen=0)
        except Unkeepable as error:
            return error.path
        return ""

    @property
    def _is_lasting(self) -> bool:
        """Whether the attribute always is the same mutable object. If not, it must be wrapped in a dictionary."""
        return not (self.is_replaced or isinstance(self.value, (*ATOMS, tuple, frozenset)))

    @property
    def _holder(self) -> str:
        return f"self.{self.name}_state"

    @property
    def _dict(self) -> str:
        return f'{{"{self.name}": {f"self.{self.name}" if self.is_from_init else None}}}'

    @property
    def _item(self) -> str:
        return f'{self._holder}["{self.name}"]'


def _is_of_job(value: object) -> bool:
    return isinstance(value, Task) or is_ours(value)
