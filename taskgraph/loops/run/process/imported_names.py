"""Let ``from parallel import comm`` give each task its own value, in a module that the function is the first to import.

Python runs such a module once in each process. So its variable would keep what the first task had assigned to
``parallel.comm``, also after that task has ended. Here the statement is noted, and repeated for each task.
"""

from __future__ import annotations

import types
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from taskgraph.state.cpython.names import read_by_module, targets_of_import

MISSING: Any = object()


class ImportedName(NamedTuple):
    """The effect of ``from source import name as target`` on the variables of a module, and the first value."""

    source: types.ModuleType
    name: str
    variables: dict[str, Any]
    target: str
    value: object
    is_read: bool
    """Whether the module has code outside of its functions that reads the variable."""

    @property
    def is_bound(self) -> bool:
        """Whether the variable and its source still have the value that was imported."""
        return self.variables.get(self.target, MISSING) is self.value is vars(self.source).get(self.name, MISSING)

    def repeat(self) -> None:
        """Give the variable the value that the source has now."""
        if self.name in vars(self.source):
            self.variables[self.target] = vars(self.source)[self.name]


def imported_names(frame: types.FrameType, source: types.ModuleType, names: Sequence[str]) -> Iterator[ImportedName]:
    """Yield the variables that a statement ``from source import names`` is about to assign, given its frame."""
    read = read_by_module(frame.f_code)
    if "*" in names:
        public = vars(source).get("__all__") or [name for name in vars(source) if name[0] != "_"]
        targets = [(name, name) for name in public]
    else:
        targets = targets_of_import(frame)
    for name, target in targets:
        if name in vars(source):
            yield ImportedName(source, name, frame.f_globals, target, vars(source)[name], target in read)
