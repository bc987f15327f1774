"""Find code that still treats a value as a list or a number, although `protect` has turned it into an array.

For example, ``self.losses += [loss]`` does nothing to an empty array. ``self.times.append(self.time)`` stores the array
itself, which keeps changing.
"""

from __future__ import annotations

import sys
from collections import Counter, deque
from collections.abc import Iterable, Iterator
from types import FunctionType

from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.system.origin import is_of_program
from taskgraph.graph.audit.attribute_watch import attributes_of_task
from taskgraph.graph.objects import ProtectedObjects
from taskgraph.state.cpython.flow import code_within
from taskgraph.state.cpython.names import attributes_extended
from taskgraph.state.kinds import BASE
from taskgraph.state.walk import Rules, walk

_EAGER_SEARCHES = 8


def extended_empty_arrays(replica: Replica) -> Iterator[str]:
    """Yield a warning for each ``+=`` in a task's methods whose target is an empty list that became an array."""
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


class HeldNumbers:
    """Finds the protected numbers of one task that are held by a protected object, or more than once by any list.

    Searching the task's state takes time. So the search waits until such a number has changed, and is repeated only
    when the reference count of its array has changed. After the first few searches, the count has to double.
    """

    def __init__(self, replica: Replica) -> None:
        self._replica, self._searches = replica, 0
        self._watched = [(name, 0) for name in replica.names.of_numbers()]
        self._first = {name.state: name.array.tobytes() for name, _ in self._watched}

    def findings(self) -> Iterator[tuple[object, str]]:
        """Yield ``(key, warning)`` for each new finding. The key is the same for all tasks of a class."""
        watched, self._watched = self._watched, []
        holders: dict[int, str] | None = None
        for name, before in watched:
            now = sys.getrefcount(name.array)
            is_due = now != before if self._searches < _EAGER_SEARCHES else now >= 2 * before
            if not is_due or name.array.tobytes() == self._first[name.state]:
                self._watched.append((name, before))
                continue
            if holders is None:
                holders = self._holders({id(name.array) for name, _ in watched})
            if (path := holders.get(id(name.array))) is None:
                self._watched.append((name, now))
                continue
            warning = (
                f"{path} of task {self._replica.id} is {name} itself, and always shows its latest value, because "
                f"protect has turned the number into an array. Store {name}.item() instead. If it is meant to follow "
                f"the number, write framework.protect({name.state!r}, np.array(...))"
            )
            yield (type(self._replica.task), name.state), warning
        self._searches += holders is not None

    def _holders(self, arrays: set[int]) -> dict[int, str]:
        """Return, for each array that the task holds by mistake, a path to it. `arrays` and the keys are ids."""
        task, objects = self._replica.task, self._replica.objects
        attributes = {f"self.{name}": value for name, value in attributes_of_task(task).items()}
        found: dict[int, str] = {}
        for path, value, _ in walk(attributes, Rules(refuses=False), (type(task),)):
            if isinstance(value, list | deque):
                counts = Counter(id(one) for item in value for one in _row(item) if id(one) in arrays)
                found |= {array: f"an item of {path}" for array, count in counts.items() if count > 1}
        names = {id(value): path for path, value in attributes.items()}
        roots = objects.roots if isinstance(objects, ProtectedObjects) else ()
        for root in roots:
            reached = walk({names.get(id(root), "(a protected object)"): root}, Rules(refuses=False), (type(task),))
            found |= {id(value): path for path, value, _ in reached if id(value) in arrays and BASE not in path}
        return found


def _row(item: object) -> Iterable[object]:
    """Return the values in a list item that is itself a container, or else just the item."""
    return item.values() if isinstance(item, dict) else item if isinstance(item, list | tuple) else [item]
