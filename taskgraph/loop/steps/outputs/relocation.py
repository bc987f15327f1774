"""Let the variables of a run that was copied or moved name its own files."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import PurePath
from typing import Any

from taskgraph.loop.state.entries import Entry, Slot


def relocate(entries: Iterable[Entry], assign: Callable[[Slot, object], None], move: Callable[[str], str]) -> None:
    """Move the paths among the values of a state, also within lists, tuples and sets."""
    for slot in (one.slot for one in entries):
        if (moved := _moved(slot.value, move)) is not slot.value:
            assign(slot, moved)


def _moved(value: Any, move: Callable[[str], str]) -> Any:
    if type(value) is str or isinstance(value, PurePath):
        path = move(str(value))
        return value if path == str(value) else type(value)(path)
    if type(value) is dict:
        value.update((key, _moved(one, move)) for key, one in list(value.items()) if isinstance(one, str | PurePath))
    elif type(value).__name__ in ("list", "deque", "set", "tuple") and type(value).__module__ in (
        "builtins",
        "collections",
    ):
        items = [_moved(one, move) if isinstance(one, str | PurePath | tuple) else one for one in value]
        if any(new is not old for new, old in zip(items, value, strict=True)):
            if type(value) is tuple:
                return tuple(items)
            value.clear()
            (value.update if type(value) is set else value.extend)(items)
    return value
