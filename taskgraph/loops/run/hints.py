"""Library-specific knowledge that `taskgraph.run` needs to isolate the tasks of a process from each other.

Libraries keep settings per process or per thread, and no general rule finds them all. So each module in
`taskgraph.loops.run.adapters` adds what it knows about its library to the global object `hints`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import field
from typing import Any

from taskgraph.data_classes import dataclass
from taskgraph.loops.variables.within_libraries.search import Scope

Accessors = tuple[Callable[[], object], Callable[[Any], object]]
"""The getter and the setter of a library's option."""


@dataclass
class Hints(Scope):
    """The hints of all imported libraries. The base class has the hints for finding variables inside libraries.

    Attributes
    ----------
    for_new_thread
        Functions that capture a thread-local setting of the current thread. Each returns a function that applies the
        setting, and that a task's new thread calls.
    settings
        Maps a module's name to a function that takes the module. The function returns a path that names the module's
        settings, the object that contains them, and optionally the `Kind` of that object.
    options
        Maps the name of an option's setter to a function that takes the module and the setter, and returns the option's
        `Accessors`.
    pools
        Name prefixes of the worker threads that write files on behalf of the running task.
    loaders
        The names of the methods that load shared objects.
    with_own_communicators
        Regular expressions for the errors of libraries that need their own communicators. Such libraries work only with
        `taskgraph.steps`, so a matching error gets a note that recommends it.
    """

    for_new_thread: list[Callable[[], Callable[[], object]]] = field(default_factory=list)
    settings: dict[str, Callable[[Any], tuple[Any, ...]]] = field(default_factory=dict)
    options: dict[str, Callable[[Any, Any], Accessors]] = field(default_factory=dict)
    pools: list[str] = field(default_factory=lambda: ["asyncio"])
    loaders: list[str] = field(default_factory=list)
    with_own_communicators: list[str] = field(default_factory=list)


hints = Hints()


def option(getter: str) -> Callable[[Any, Any], Accessors]:
    """Return an entry for `Hints.options`, given the name of the option's getter in the same module."""
    return lambda module, setter: (getattr(module, getter), setter)


def option_by_keywords(getter: str) -> Callable[[Any, Any], Accessors]:
    """Like `option`, for a getter that returns a dictionary, which the setter takes as keyword arguments."""
    return lambda module, setter: (getattr(module, getter), lambda options: setter(**options))
