"""Let a program continue from a checkpoint with other arguments, such as more steps.

A checkpoint has the variables that were made with the old arguments. Those that the loop has not changed get the values
that they have now. If the loop has changed one, the value in the checkpoint counts. But if it has begun in another form
then, such as with fewer elements, neither value is right, and the program is refused. An object that refers to others,
such as a trainer to its settings, is no such case if the loop has only changed the object, and only the others differ.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import NamedTuple

from taskgraph.config import Inputs
from taskgraph.loop.clocks import Times, times_among
from taskgraph.loop.state.fingerprint import Prints
from taskgraph.loop.state.pickling import dumps, loads
from taskgraph.loop.state.reach import Unkeepable
from taskgraph.loop.state.snapshot import LoopState
from taskgraph.program.inputs import differences

log = logging.getLogger(__name__)


class Start(NamedTuple):
    """How a loop began.

    Attributes
    ----------
    arguments
        The arguments of the program, and the numbers at module level that its functions use.
    variables
        Checksums of each variable (`LoopState.checksums`).
    objects
        A checksum of each object that they lead to, by path, or nothing if there are many.
    times
        The values that may be times (`taskgraph.loop.clocks`).
    """

    arguments: Inputs
    variables: Mapping[str, tuple[int, int]]
    objects: Prints
    times: Times = {}  # noqa: RUF012


_MOST = 10_000
"""Most objects whose checksums are saved."""


def note_start(arguments: Inputs | None, state: LoopState) -> bytes:
    """Return the pickled `Start` of a loop that is about to begin, or nothing without arguments."""
    if arguments is None:
        return b""
    objects = state.prints()
    constants = state.outside.constants
    times = times_among(state.named_values())
    return dumps(Start((*arguments, *constants), state.checksums(), objects if len(objects) <= _MOST else {}, times))


def read_start(pickled: bytes) -> Start:
    """Return what `note_start` has pickled."""
    return Start(*loads(pickled)) if pickled else Start((), {}, {})


@contextmanager
def with_new_values(state: LoopState, before: bytes, now: bytes) -> Iterator[None]:
    """Restore a state within this context. Afterwards the variables fit the arguments that the program has now.

    Parameters
    ----------
    before, now
        How the loop began in the run that wrote the checkpoint, and in this one.

    Raises
    ------
    Unkeepable
        The loop has changed a variable that begins with another value now.
    """
    old, new = read_start(before), read_start(now)
    differences_ = differences(old.arguments, new.arguments)
    differ = "; ".join(differences_[:3])
    if constants := [one for one in differences_ if one.startswith("global ")]:
        log.warning(
            "the job goes on from a checkpoint with other values: %s. What the loop has changed stays as it was made "
            "from the old ones",
            "; ".join(constants),
        )
    names = [name for name, number in new.variables.items() if old.variables.get(name, number) != number]
    if not differ or not names:
        yield
        return
    for name in names:
        if new.variables[name][1] != old.variables[name][1]:
            state.separate(name)
    copies = {name: state.copy_of(name) for name in names}  # the restored state overwrites the originals
    yield
    restored, objects = state.checksums(), state.prints()
    new_values = {}
    for name, copy in copies.items():
        content, form = old.variables[name]
        if copy is None and restored.get(name) != new.variables[name]:
            raise Unkeepable(
                name,
                "set before the loop, but outside of the function, and begins otherwise with other arguments: "
                f"{differ}. Make it within the function",
            )
        if copy is None:
            continue
        if restored[name][0] in (content, new.variables[name][0]):  # a large array is not in the checkpoint
            new_values[name] = copy
        elif new.variables[name][1] != form:
            parts = _parts_to_replace(name, old.objects, new.objects, objects)
            if not parts:
                raise Unkeepable(name, f"changed by the loop, and begins otherwise with other arguments: {differ}")
            state.fill_parts(copy, parts)
    state.assign(new_values)


def _parts_to_replace(name: str, old: Prints, new: Prints, restored: Prints) -> set[str] | None:
    """Return the objects within a variable that begin otherwise now, or None if the loop has changed one of them."""
    differing = {path for path in old.keys() | new.keys() if path.startswith(name) and old.get(path) != new.get(path)}
    is_free = all(path in old and path in new and restored.get(path) == old[path] for path in differing)
    return differing if is_free else None
