"""Keep the side effects of loading a trial copy from changing the job.

`taskgraph.state.dry_run` tests whether objects can be restored by loading their pickles, which runs constructors and
``__setstate__``. That code may draw random numbers, print, write files, count its instances or add them to a registry.
A job must give the same result whether or not such a trial has run, so these effects are blocked or undone.
"""

from __future__ import annotations

import io
import itertools
import os
import sys
import threading
import warnings
import weakref
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from functools import partial
from typing import Any

from taskgraph.core.system.origin import is_standard, own_work
from taskgraph.state import file_events, random_state
from taskgraph.state.attributes import dict_of
from taskgraph.state.iterators import ITERATOR
from taskgraph.state.kinds import kind_of

_MOST_ITEMS = 10_000
_TABLES = dict, weakref.WeakKeyDictionary, weakref.WeakValueDictionary
_WRITES = os.O_WRONLY | os.O_RDWR | os.O_TRUNC | os.O_CREAT


class Untried(BaseException):
    """Abandons a trial that would be unsafe, or would prove nothing.

    It does not derive from `Exception`, so that a library's ``except Exception`` does not catch it.
    """


@contextmanager
def isolated(classes: Collection[type]) -> Iterator[None]:
    """Suppress the side effects of creating instances of `classes` within this context.

    Standard output and warnings are discarded, and file writes are blocked. On exit, the global random generators are
    restored, and so are the counters, generators and registries of these classes and their modules.

    Raises
    ------
    Untried
        The code was about to change a file.
    """
    guard = partial(_refuse_writing, threading.get_ident())
    with ExitStack() as stack, own_work(), warnings.catch_warnings(action="ignore"), redirect_stdout(io.StringIO()):
        stack.enter_context(random_state.preserved())
        for undo in _undoers(classes):
            stack.callback(undo)
        file_events.listeners.insert(0, guard)
        stack.callback(file_events.listeners.remove, guard)
        yield


def _refuse_writing(thread: int, event: str, arguments: tuple[Any, ...]) -> None:
    only_reads = event in ("os.listdir", "os.scandir") or (event == "open" and not arguments[2] & _WRITES)
    is_of_import = isinstance(arguments[0], int) or "__pycache__" in str(arguments[0])
    if threading.get_ident() == thread and not (only_reads or is_of_import):
        raise Untried


def _undoers(classes: Collection[type]) -> Iterator[Callable[[], object]]:
    """Yield callbacks that undo changes to the variables of `classes`, of their bases, and of their modules."""
    bases = {base for cls in classes for base in cls.__mro__ if not is_standard(base)}
    for module in {str(base.__module__) for base in bases}:
        names = dict_of(sys.modules.get(module))
        yield from _of_variables(dict(names), names.get, names.__setitem__, classes)
    for base in bases:
        yield from _of_variables(dict(vars(base)), vars(base).get, partial(type.__setattr__, base), classes)


def _of_variables(
    before: dict[Any, Any],
    get: Callable[[Any], object],
    assign: Callable[[Any, Any], object],
    classes: Collection[type],
    depth: int = 2,
) -> Iterator[Callable[[], object]]:
    """Yield callbacks that undo what a trial may do to the variables of one namespace.

    `before` has the variables' values before the trial, and `get` and `assign` access the namespace. The callbacks
    reset counters and random generators, remove trial copies from lists and dictionaries, and put back objects that
    copies have replaced. All other changes stay: emptying a cache or a table while its "loaded" flag remains set would
    break the library.
    """

    def reset() -> None:
        for key, value in before.items():
            if (now := get(key)) is not value and (type(now) is type(value) is int or type(now) in classes):
                assign(key, value)

    yield reset
    for value in before.values():
        cls = type(value)
        if cls is itertools.count:
            yield partial(ITERATOR.fill, value, ITERATOR.content(value))
        elif cls in random_state.GENERATOR_TYPES and (kind := kind_of(value)) is not None:
            yield partial(kind.fill, value, kind.content(value))
        elif cls is list:
            yield partial(_truncate, value, len(value), classes)
        elif depth and issubclass(cls, _TABLES) and is_standard(cls) and len(value) <= _MOST_ITEMS:
            items = dict(value)
            yield partial(_remove_copies, value, items, classes)
            yield from _of_variables(items, value.get, value.__setitem__, classes, depth - 1)


def _truncate(items: list[object], length: int, classes: Collection[type]) -> None:
    items[length:] = [one for one in items[length:] if type(one) not in classes]


def _remove_copies(table: Any, before: Collection[object], classes: Collection[type]) -> None:
    for key, value in list(table.items()):
        if key not in before and (type(key) in classes or type(value) in classes):
            del table[key]
