"""What the adapters of `taskgraph.run` say about their libraries, so that the tasks of a process stay apart."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from taskgraph.loops.variables.within_libraries.search import Scope

Accessors = tuple[Callable[[], object], Callable[[Any], object]]
"""The functions that read and assign an option."""


@dataclass
class Hints(Scope):
    """The hints of all libraries that have been imported, including those for the search through libraries.

    Attributes
    ----------
    for_new_thread
        Return a function that gives another thread what the script has set for this one.
    settings
        By a module: returns the path and the object of its options, given the module. A kind may follow them.
    options
        By the name of a function that assigns an option: returns its accessors, given the module and the function.
    pools
        The beginnings of the names of threads that write files for the task that runs.
    loaders
        The methods that load shared objects.
    with_own_communicators
        Patterns for the errors that `taskgraph.run` has with objects which only `taskgraph.steps` can keep.
    """

    for_new_thread: list[Callable[[], Callable[[], object]]] = field(default_factory=list)
    settings: dict[str, Callable[[Any], tuple[Any, ...]]] = field(default_factory=dict)
    options: dict[str, Callable[[Any, Any], Accessors]] = field(default_factory=dict)
    pools: list[str] = field(default_factory=lambda: ["asyncio"])
    loaders: list[str] = field(default_factory=list)
    with_own_communicators: list[str] = field(default_factory=list)


hints = Hints()


def option(getter: str) -> Callable[[Any, Any], Accessors]:
    """Return an entry for `Hints.options`, given the name of the function that reads the option."""
    return lambda module, setter: (getattr(module, getter), setter)


def option_by_keywords(getter: str) -> Callable[[Any, Any], Accessors]:
    """Do the same for a function that returns a dictionary, which the other one takes as keywords."""
    return lambda module, setter: (getattr(module, getter), lambda options: setter(**options))
