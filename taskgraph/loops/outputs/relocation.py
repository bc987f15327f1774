"""Update the paths in a saved state after the run's directory was copied or moved, or its temporary directory changed.

Variables may hold absolute paths. Restored unchanged, they would make the resumed job use the files in the old
directory, which may be gone or may belong to the original run.
"""

from __future__ import annotations

import copy
import os
from collections import deque
from collections.abc import Container, Iterator, Mapping
from contextlib import contextmanager
from pathlib import PurePath
from typing import Any

import numpy as np

from taskgraph.core.system.invocation import moves_since
from taskgraph.data_classes import NamedTuple
from taskgraph.loops.outputs.records import rebased
from taskgraph.loops.resume.task_state import TaskState
from taskgraph.state.finding.entries import Slot, entries_of
from taskgraph.state.saving.edits import Start, text_of
from taskgraph.state.saving.snapshot import LoopState


class Relocation(NamedTuple):
    """A change of a run's working directory, or of a temporary directory, from `old` to `new`.

    Attributes
    ----------
    fixed
        The paths that the program itself has opened in this launch. They are never changed, even if they are in `old`.
    """

    old: str
    new: str
    fixed: Container[str] = ()

    def path(self, path: str) -> str:
        """Return the current equivalent of a saved `path`."""
        return path if path in self.fixed else rebased(path, self.old, self.new)

    def start(self, saved: bytes, state: LoopState) -> bytes:
        """Update the encoded `Start` in `saved`, as if the loop had begun in the new directory.

        A resume compares the loop's initial values with the saved ones to detect edits. Where a value in `state`
        differs only by the relocation, the result has the current value, so that it does not count as an edit.
        """
        start, back = Start.decode(saved), Relocation(self.new, self.old)
        values = dict(start.values or {})
        for path, one in state.entries().items():
            if path in values and one.digest != values[path][0]:
                then = back.copy(one.slot.value)
                is_same = (
                    then is not one.slot.value and entries_of([Slot(path, then)], {})[path].digest == values[path][0]
                )
                values[path] = (one.digest, one.form, text_of(one)) if is_same else values[path]
        return start._replace(values=values).encode()

    def variables(self, state: LoopState) -> None:
        """Relocate the paths among the values of `state`, including those inside containers."""
        for slot in (one.slot for one in state.entries().values()):
            if (moved := self._moved(slot.value)) is not slot.value:
                state.assign(slot, moved)

    def copy(self, value: Any) -> Any:
        """Return `value` with its paths relocated, without modifying the original."""
        return self._moved(copy.copy(value) if type(value) in (dict, list, deque, set) else value)

    def _moved(self, value: Any) -> Any:
        if type(value) is str or isinstance(value, PurePath):
            path = self.path(str(value))
            return value if path == str(value) else type(value)(path)
        if type(value) is np.ndarray and value.dtype.kind == "U":
            paths = [self.path(path) for path in value.ravel().tolist()]
            return value if paths == value.ravel().tolist() else np.array(paths).reshape(value.shape)
        if type(value) is dict:
            value.update({key: self._moved(one) for key, one in value.items() if isinstance(one, str | PurePath)})
            keys = [self._moved(key) for key in value]
            if any(new is not old for new, old in zip(keys, value, strict=True)):
                pairs = list(zip(keys, value.values(), strict=True))
                value.clear()
                value.update(pairs)
        elif type(value) in (list, deque, set, tuple):
            items = [self._moved(one) if isinstance(one, str | PurePath | tuple) else one for one in value]
            if any(new is not old for new, old in zip(items, value, strict=True)):
                if type(value) is tuple:
                    return tuple(items)
                value.clear()
                (value.update if type(value) is set else value.extend)(items)
        return value


@contextmanager
def moved_back(state: LoopState, moves: Mapping[str, str]) -> Iterator[None]:
    """Give `state` its old paths within this context, so that it can be compared with the earlier launch's state.

    `moves` maps each old directory to its new one.
    """
    for old, new in moves.items():
        Relocation(new, old).variables(state)
    try:
        yield
    finally:
        for old, new in moves.items():
            Relocation(old, new).variables(state)


def with_moved_files(state: TaskState, temporaries: Mapping[str, str] = {}) -> TaskState:
    """Return `state` with the paths of its files changed to the temporary directories of this launch and batch job."""
    for old, new in {**temporaries, **moves_since(state.origin.get("temporary", {}), os.environ)}.items():
        move = Relocation(old, new)
        state = state._replace(
            outputs=state.outputs._replace(positions=state.outputs.positions.renamed(move.path)),
            files={move.path(path): content for path, content in state.files.items()},
        )
    return state
