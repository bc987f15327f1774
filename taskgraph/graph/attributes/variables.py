"""Show the state of a task by the names of its attributes: to readers of a checkpoint, in sizes, and to comparisons."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import Any

from taskgraph.core.tasks.framework import Framework
from taskgraph.core.tasks.task import Task
from taskgraph.graph.attributes.tracking import SMALL_OBJECT, TaskObjects
from taskgraph.state.comparing.clocks import is_name_of_time
from taskgraph.state.finding.entries import Entry, Shortcuts, Slot, entries_of
from taskgraph.state.finding.listing import sizes_of
from taskgraph.state.finding.walk import Rules, walk
from taskgraph.state.objects.packed import Packed
from taskgraph.state.objects.shared import in_memory_of
from taskgraph.state.registry.attributes import attributes_of
from taskgraph.state.saving.table import UNCHANGED, with_table
from taskgraph.state.watching.roles import is_handle
from taskgraph.texts import shown


def variables_of(objects: TaskObjects) -> dict[str, object]:
    """Return the values that a reader of a checkpoint gets: by their protected names, and by their attributes."""
    attributes = {name: one for name, one in attributes_of(objects.task).items() if not is_handle(one)}
    found: dict[str, object] = {name: view.base for name, view in objects.views.items()}
    found |= objects.tuples
    found |= {name: node.value for name, node in objects.roots.items() if node.path in objects.watch.nodes}
    found |= {name: attributes[one] for name, one in objects.attribute_of.items() if one in attributes}
    taken = found.keys() | objects.other_names
    return found | {name: one for name, one in attributes.items() if name not in taken}


def with_table_of(objects: TaskObjects, state: Packed) -> Packed:
    """Add the table through which `load_checkpoint` reads a state."""
    large = [node.value for node in objects.digests if node.size > SMALL_OBJECT]
    large += (one for one in attributes_of(objects.task).values() if _is_of_driver(objects, one))
    not_stored: dict[int, Any] = {id(one): {"absent": UNCHANGED, "type": type(one).__name__} for one in large}
    secret = (one for one in objects.texts.values() if isinstance(one, str) and shown(repr(one)) != repr(one))
    not_stored |= {id(one): {"absent": "it comes from the environment", "type": "str"} for one in secret}
    for one in objects.replicated:
        why = f"it is part of the replicated state {one.id.name!r}"
        not_stored |= {id(part): {"absent": why, "type": type(part).__name__} for part in one.parts().values()}
        not_stored[id(one.value)] = {"same": one.id.name}
    return with_table(state, variables_of(objects), [view.base for view in objects.views.values()], not_stored)


class _Unsaved:
    """The objects at which a walk through the state ends: handles, those of the driver, and some others by id."""

    def __init__(self, objects: TaskObjects, others: Container[int] = ()) -> None:
        self._objects, self._others = objects, others

    def __contains__(self, value: object) -> bool:
        return id(value) in self._others or _is_of_driver(self._objects, value) or is_handle(value)


def _is_of_driver(objects: TaskObjects, value: object) -> bool:
    return id(value) in objects.driver.paths and not objects.watch.node_of(value)


def sizes_in_snapshot(objects: TaskObjects) -> dict[str, int]:
    """Return about how many bytes each variable adds to a snapshot."""
    left_out = {id(node.value) for node in objects.digests} | objects.borrowed_paths().keys()
    found = sizes_of(variables_of(objects), (Task, Framework), _Unsaved(objects, left_out))
    return {name: nbytes for name, nbytes in found.items() if name not in objects.views}


def shared_among(objects: TaskObjects, state: Packed) -> list[int]:
    """Return the indices of the large values of the objects that were protected with ``shared=True``.

    A copy that an adapter has made does not show where it comes from, so it counts as theirs.
    """
    names = objects.framework._shared
    variables = variables_of(objects) if names - objects.views.keys() else {}
    theirs = {name: one for name, one in variables.items() if name in names}
    if names & objects.other_names - objects.views.keys():  # a shared ``save`` function has these too
        theirs |= {
            f"self.{name}": one
            for name, one in attributes_of(objects.task).items()
            if f"self.{name}" in objects.covered
        }
    if not theirs:
        return []

    def among(roots: Mapping[str, object]) -> set[int]:
        reached = walk(roots, Rules(refuses=False), (Task, Framework), known=_Unsaved(objects))
        return set(in_memory_of((value for _, value, _ in reached), state.large))

    return sorted(set(range(len(state.large))) - (among(variables) - among(theirs)))


def entries_in(objects: TaskObjects, *, digests: bool = True) -> dict[str, Entry]:
    """Return each value of the state by its path."""
    borrowed, watch = objects.borrowed_paths(), objects.watch

    def summary(value: object) -> int | None:
        is_apart = id(value) in borrowed or _is_of_driver(objects, value)
        return 0 if is_apart or isinstance(value, Task) or is_handle(value) else None

    variables = {name: one for name, one in variables_of(objects).items() if id(one) not in borrowed}
    protected = {*objects.attribute_of, *objects.roots, *objects.tuples}
    listed = protected | set(objects.attribute_of.values())
    slots = [Slot(name, one) for name, one in variables.items() if name in protected]
    slots += (Slot(f"self.{name}", one) for name, one in variables.items() if name not in listed)
    return entries_of(slots, watch.all_paths(), digests=digests, shortcuts=Shortcuts(summary=summary))


def timeless_entries_in(objects: TaskObjects) -> dict[str, Entry]:
    """Leave out what the program has named as a time, unless it has protected that. Timers differ in each run."""
    entries = entries_in(objects)
    return {path: one for path, one in entries.items() if not (path.startswith("self.") and is_name_of_time(path))}
