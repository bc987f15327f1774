"""Let ``from parallel import comm`` give each task its own value, in a module that is first imported during the job.

Python runs such a module only once in each process. The module's variable `comm` would therefore keep the value that
the first task had assigned to ``parallel.comm``, even after that task has ended. So the statement is recorded, and
`LateImports` repeats it for each task.
"""

from __future__ import annotations

import types
from collections.abc import Iterator, Sequence
from typing import Any

from taskgraph.data_classes import NamedTuple
from taskgraph.state.cpython.names import read_by_module, targets_of_import

MISSING: Any = object()


class ImportedName(NamedTuple):
    """A record of the statement ``from source import name as target``.

    `variables` is the namespace of the importing module, and `value` is the value that was first imported.
    """

    source: types.ModuleType
    name: str
    variables: dict[str, Any]
    target: str
    value: object
    is_read: bool
    """Whether the importing module reads the variable at module level, that is, while it is being imported."""

    @property
    def is_bound(self) -> bool:
        """Whether both the imported variable and the variable in `source` still have the value that was imported."""
        return self.variables.get(self.target, MISSING) is self.value is vars(self.source).get(self.name, MISSING)

    def repeat(self) -> None:
        """Repeat the import: assign the current value of ``source.name`` to the imported variable."""
        if self.name in vars(self.source):
            self.variables[self.target] = vars(self.source)[self.name]


def imported_names(frame: types.FrameType, source: types.ModuleType, names: Sequence[str]) -> Iterator[ImportedName]:
    """Yield the variables that the statement ``from source import names``, running in `frame`, is about to assign."""
    read = read_by_module(frame.f_code)
    if "*" in names:
        public = vars(source).get("__all__") or [name for name in vars(source) if name[0] != "_"]
        targets = [(name, name) for name in public]
    else:
        targets = targets_of_import(frame)
    for name, target in targets:
        if name in vars(source):
            yield ImportedName(source, name, frame.f_globals, target, vars(source)[name], target in read)
