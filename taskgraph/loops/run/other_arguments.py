"""Let a program continue from a checkpoint of format 2 with other arguments, such as more steps.

A checkpoint has the variables that were made with the old arguments. Those that the loop has not changed get the values
that they have now. If the loop has changed one, the value in the checkpoint counts. But if it has begun in another form
then, such as with fewer elements, neither value is right, and the program is refused. An object that refers to others,
such as a trainer to its settings, is no such case if the loop has only changed the object, and only the others differ.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from taskgraph.config import Inputs
from taskgraph.core.checkpoints.inputs import differences
from taskgraph.core.system.once import shared_logger
from taskgraph.loops.resume.edits import Start
from taskgraph.loops.run.variables import TaskVariables
from taskgraph.state.digest import Prints
from taskgraph.state.walk import Unkeepable

log = shared_logger(__name__)


@contextmanager
def with_new_values(state: TaskVariables, old: Start, arguments: Inputs) -> Iterator[None]:
    """Restore a state within this context. Afterwards the variables fit the arguments that the program has now.

    Parameters
    ----------
    old
        How the loop began in the run that wrote the checkpoint.
    arguments
        The `Start.arguments` of this run.

    Raises
    ------
    Unkeepable
        The loop has changed a variable that begins with another value now.
    """
    new = Start(arguments, state.checksums(), state.prints() if old.objects else {})
    differences_ = differences(old.arguments, new.arguments)
    differ = "; ".join(differences_[:3])
    if constants := [one for one in differences_ if one.startswith("global ")]:
        log.warning(
            "the job resumes from a checkpoint that was written with different values: %s. Variables that the loop "
            "has changed keep the results computed from the old values",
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
                "set before the loop, but outside of the function, and its initial value differs with the new "
                f"arguments: {differ}. Create it inside the function",
            )
        if copy is None:
            continue
        if restored[name][0] in (content, new.variables[name][0]):  # a large array is not in the checkpoint
            new_values[name] = copy
        elif new.variables[name][1] != form:
            parts = _parts_to_replace(name, old.objects, new.objects, objects)
            if not parts:
                raise Unkeepable(
                    name, f"changed by the loop, and its initial value differs with the new arguments: {differ}"
                )
            state.fill_parts(copy, parts)
    state.assign_copies(new_values)


def _parts_to_replace(name: str, old: Prints, new: Prints, restored: Prints) -> set[str] | None:
    """Return the objects within a variable that begin otherwise now, or None if the loop has changed one of them."""
    differing = {path for path in old.keys() | new.keys() if path.startswith(name) and old.get(path) != new.get(path)}
    is_free = all(path in old and path in new and restored.get(path) == old[path] for path in differing)
    return differing if is_free else None
