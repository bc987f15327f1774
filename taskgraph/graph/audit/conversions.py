"""Find code that takes an array for the list or the number of which `protect` has made it.

``self.losses += [loss]`` adds to no element of an empty array, and ``self.times.append(self.time)`` appends the same
array each time.
"""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Iterator
from types import FunctionType

from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.system.origin import is_of_program
from taskgraph.graph.audit.attribute_watch import attributes_of_task
from taskgraph.state.cpython.flow import code_within
from taskgraph.state.cpython.names import attributes_extended
from taskgraph.state.walk import Rules, walk


def extended_empty_arrays(replica: Replica) -> Iterator[str]:
    """Yield a warning for each such attribute in the methods of a task."""
    for name in replica.names.of_empty_lists():
        classes = (cls for cls in type(replica.task).__mro__ if is_of_program(cls.__module__))
        methods = (one.__code__ for cls in classes for one in vars(cls).values() if type(one) is FunctionType)
        for code in (code for method in methods for code in (method, *code_within(method))):
            if name.path[-1].key in attributes_extended(code):
                yield (
                    f"{name} += [...] in {code.co_qualname} appends nothing, because protect has turned the empty list "
                    f"into an array. To keep it a list, write framework.protect({name.state!r}, [], copy=False)"
                )
                break


class ListedNumbers:
    """Finds the protected numbers of one task that a list holds more than once.

    A search of the task's state takes time, so it waits until such an array has changed and its reference count has
    grown.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._watched = [(name, sys.getrefcount(name.array)) for name in replica.names.of_numbers()]
        self._first = {name.state: name.array.tobytes() for name, _ in self._watched}

    def findings(self) -> Iterator[tuple[object, str]]:
        """Yield the new warnings, each after a key that is the same for other tasks."""
        watched, self._watched = self._watched, []
        for name, before in watched:
            if (now := sys.getrefcount(name.array)) < before + 2 or name.array.tobytes() == self._first[name.state]:
                self._watched.append((name, before))
            elif not (path := self._list_with(name.array)):
                self._watched.append((name, 2 * now))
            else:
                warning = (
                    f"{path} of task {self._replica.id} holds {name} several times, and all of these show its latest "
                    f"value, because protect has turned the number into an array. Store {name}.item() instead"
                )
                yield (type(self._replica.task), name.state), warning

    def _list_with(self, array: object) -> str:
        """Return the path of a list that has an array in several of its items, or an empty text."""
        task = self._replica.task
        roots = {f"self.{name}": value for name, value in attributes_of_task(task).items()}
        for path, value, _ in walk(roots, Rules(refuses=False), (type(task),)):
            if isinstance(value, list | deque) and sum(_has(item, array) for item in value) > 1:
                return path
        return ""


def _has(item: object, array: object) -> bool:
    """Return True if an item of a list is an array, or a row with it."""
    row = item.values() if isinstance(item, dict) else item if isinstance(item, list | tuple) else [item]
    return any(value is array for value in row)
