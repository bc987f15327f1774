"""What the states of a job's tasks have in common in one process: the driver's objects, and who holds which object."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress

from taskgraph._native.state.checks import SameArray
from taskgraph.graph.attributes.outside import DriverWatch
from taskgraph.graph.generators import Streams
from taskgraph.graph.random_streams import generators_lock
from taskgraph.ids import TaskId
from taskgraph.state.comparing.contents import Cache
from taskgraph.state.registry.gaps import Gap
from taskgraph.state.watching.watch import Node


class ProcessState:
    """The surroundings of each `AttributeState`.

    Attributes
    ----------
    is_readable
        Whether snapshots need a table of their values, because they may become checkpoints.
    accepts_changes
        Whether the user lets a resume go on although `init` builds other data.
    is_stored
        Whether the job has been compared with its checkpoint. If not, as in a replay, it may have been edited.
    edit
        If the job goes on from another version of the program, a number that its own checkpoints have. Otherwise 0.
    read_by_builds
        The digests of what the tasks have begun with. It keeps these objects alive, and so ends when epochs begin.
    on_unreadable
        Called with each object that no snapshot can hold, and with its name.
    on_gap
        Called with any other reason why the job is not protected.
    """

    def __init__(self, builder: object, generators: Streams) -> None:
        self._builder, self.generators = builder, generators
        self.is_readable = self.accepts_changes = self.is_stored = False
        self.edit = 0
        self.on_unreadable: Callable[[TaskId, str, type], None] = lambda task, path, cls: None
        self.on_gap: Callable[[Gap], None] = lambda gap: None
        self._drivers: dict[type, DriverWatch] = {}
        self._holders: dict[int, list[tuple[TaskId, Node]]] = {}
        self._owned: dict[int, Callable[[], Iterable[int]]] = {}
        self._spoiled = weakref.WeakValueDictionary[int, object]()
        self._is_watching = False
        self.read_by_builds = Cache()

    # ---- the driver ----

    def driver_for(self, cls: type) -> DriverWatch:
        """Return the watch over what the tasks of a class can reach."""
        if cls not in self._drivers:
            self._drivers[cls] = DriverWatch(self._builder, cls)
        return self._drivers[cls]

    def drivers(self) -> Iterator[DriverWatch]:
        """Yield the watches of all classes."""
        return iter(list(self._drivers.values()))

    def check_driver(self) -> None:
        """Raise `UsageError` if an epoch has changed something outside the tasks."""
        with generators_lock:  # ranks may be threads, whose tasks hold this lock while they run
            for driver in self.drivers():
                driver.check()

    def pause(self) -> None:
        """Let the builder, `init` and `exit` change the driver's objects, until the next `begin`."""
        with generators_lock:
            if self._is_watching:
                self.check_driver()
                self._is_watching = False
                self.generators.watch_environment(is_state=False)
                for driver in self.drivers():
                    driver.pause()

    def begin(self) -> None:
        """Watch the driver's objects from now on."""
        with generators_lock:
            if not self._is_watching:
                of_tasks = {key: True for ids in list(self._owned.values()) for key in ids()}
                for driver in self.drivers():
                    driver.begin(of_tasks)
                self._is_watching, self.read_by_builds = True, Cache()
                self.generators.watch_environment(is_state=True)

    # ---- the tasks ----

    def add(self, state: object, task: TaskId, nodes: Iterable[Node], owned: Callable[[], Iterable[int]]) -> None:
        """Note the nodes of a task. `owned` returns the ids of all objects that its snapshots restore."""
        self._owned[id(state)] = owned
        for node in nodes:
            # Another task may have dropped an object with the same id.
            holders = self._holders.get(id(node.value), [])
            if any(one.value is None for _, one in holders[-1:]):
                holders = [one for one in holders if one[1].value is not None]
            holders.append((task, node))
            self._holders[id(node.value)] = holders

    def remove(self, state: object, nodes: Iterable[Node]) -> None:
        """Forget some nodes of a task, and with `state` the task itself."""
        self._owned.pop(id(state), None)
        for node in nodes:
            if rest := [one for one in self._holders.pop(node.reference.address, ()) if one[1] is not node]:
                self._holders[node.reference.address] = rest

    def holders(self, node: Node) -> list[tuple[TaskId, Node]]:
        """Return the tasks that hold the object of a node, each with its own node."""
        return self._holders.get(node.reference.address, [])

    def known_hash(self, node: Node) -> int | None:
        """Return the hash of an array that another task holds too, so that it is not read for each task."""
        checks = (other.checks[0] for _, other in self.holders(node)[:1] if other is not node and other.checks)
        return next((check.digest for check in checks if isinstance(check, SameArray)), None)

    def spoil(self, value: object) -> None:
        """Note that a task which no longer exists has changed an object."""
        with suppress(TypeError):  # it has no weak references
            self._spoiled[id(value)] = value

    def is_spoiled(self, value: object) -> bool:
        """Return whether `init` has come upon an object that an earlier copy of some task has changed."""
        return id(value) in self._spoiled
