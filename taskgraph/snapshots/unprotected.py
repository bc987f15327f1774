"""Detect state that a task needs but does not protect.

After a failure such a task continues from the state that `init` made, and its result is wrong. Or a rank takes the task
over after the last epoch, calls `exit`, and the job ends because an attribute is missing. Few runs have such a failure.
So every run checks, after the first epoch of a task, for two common mistakes: it draws random numbers from a generator
that `init` made, or a method that runs between epochs or after the last one reads results that epochs have set or
changed. These are errors. `taskgraph.graph.audit` finds more, and warns.
"""

from __future__ import annotations

import pickle
import random
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import cache
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.errors import UsageError
from taskgraph.ids import TaskId
from taskgraph.tasks.bytecode import instructions_of
from taskgraph.tasks.canonical import digest
from taskgraph.tasks.context import Context

_GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)
_RESULTS = (int, float, complex, str, bytes, np.generic, np.ndarray)
_MOST_BYTES = 1 << 24
"""Larger results are not compared."""


class Unprotected:
    """Checks one task. Created when its `init` has returned.

    Parameters
    ----------
    saves
        True if the task protects anything with ``save`` functions: these may save a generator, or a result.
    protected
        The protected arrays.
    """

    def __init__(self, task_id: TaskId, task: Any, *, saves: bool, protected: Sequence[NDArray[Any]]) -> None:
        self.task_id = task_id
        self._task = task
        self._protected = protected
        self._had = {name: value is not None for name, value in vars(task).items()}
        self._generators = {
            name: (value, pickle.dumps(value))
            for name, value in vars(task).items()
            if type(value) in _GENERATORS and not saves
        }
        read = read_after_epochs(task)
        self._results = {} if saves else {name: self._content(vars(task)[name]) for name in read & vars(task).keys()}

    def check(self, given: Collection[str]) -> None:
        """Check for both mistakes, after an epoch.

        Parameters
        ----------
        given
            The names of the task's methods that it has given to `on_commit`.

        Raises
        ------
        UsageError
            The task makes one of the mistakes.
        """
        self._check_generators()
        for method in sorted(given):
            for name, _ in self._epochs_set(method):
                raise UsageError(
                    f"on_commit was given self.{method} of task {self.task_id}, which reads self.{name}. Later epochs "
                    "may have set that anew before the call: pass the value as an argument, as in "
                    f"ctx.on_commit(self.{method}, self.{name})"
                )
        for method in _LAST:
            self._check_last(method)

    def _check_generators(self) -> None:
        for name, (generator, state) in self._generators.items():
            if vars(self._task).get(name) is generator and pickle.dumps(generator) != state:
                raise UsageError(
                    f"task {self.task_id} draws from self.{name}, which init has made: after a failure it would give "
                    "the same numbers again. Draw from ctx.rng, or protect the generator"
                )

    def _check_last(self, method: str) -> None:
        """Check `exit` or `committed`."""
        reads = f"{method} of task {self.task_id} reads self"
        for name, value in self._epochs_set(method):
            if isinstance(value, Context):
                raise UsageError(
                    f"{reads}.{name}, a context, which only epochs have: a rank that takes the task over may have run "
                    "none. Call a function directly, not by on_commit, and set in init what else is needed"
                )
            why = "which is None after init" if name in self._had else "which epochs set and init does not"
            raise UsageError(
                f"{reads}.{name}, {why}: a rank that takes the task over may have run no epoch. {_protect(name)}"
            )
        for name in sorted(self._results.keys() & _read_by(getattr(type(self._task), method))):
            if self._content(vars(self._task).get(name)) not in (None, self._results[name]):
                why = "which epochs change: after a failure it would have an older value"
                raise UsageError(f"{reads}.{name}, {why}. {_protect(name)}")

    def _epochs_set(self, method: str) -> Iterator[tuple[str, object]]:
        """Yield the attributes that a method reads and that only epochs have set, with their values."""
        has, kind = vars(self._task), type(self._task)
        for name in sorted(_read_by(getattr(kind, method, None)) & has.keys()):
            if not hasattr(kind, name) and self._is_new(name, has[name]):
                yield name, has[name]

    def _content(self, value: object) -> str | None:
        """Return a digest of a result, or None if it is something else, very large, or protected."""
        if not isinstance(value, _RESULTS):
            return None
        if isinstance(value, np.ndarray) and (
            value.nbytes > _MOST_BYTES or any(np.may_share_memory(value, own) for own in self._protected)
        ):
            return None
        try:
            return digest(value)
        except UsageError:  # an array of objects, or a subclass
            return None

    def _is_new(self, name: str, value: object) -> bool:
        """Return True if only epochs have set an attribute: after `init` it was missing, or it was None."""
        return name not in self._had or (not self._had[name] and isinstance(value, _RESULTS))


def _protect(name: str) -> str:
    return f"Protect it, as in self.{name} = framework.protect({name!r}, ...), and write into it"


def read_after_epochs(task: object) -> set[str]:
    """Return the attributes that a task reads in `exit` or `committed`."""
    return {name for method in _LAST for name in _read_by(getattr(type(task), method))}


_LAST = ("exit", "committed")
"""The methods that may run on a rank that has run no epoch of the task."""


@cache
def _read_by(method: Callable[..., Any] | None) -> set[str]:
    """Return the attributes of ``self`` that a method reads, except those that it also sets or asks for by name."""
    code = getattr(method, "__code__", None)
    if code is None or not code.co_argcount:
        return set()
    me = code.co_varnames[0]
    used: defaultdict[str, set[str]] = defaultdict(set)
    for first, then in pairwise(instructions_of(code)):
        if first.opname.startswith("LOAD_FAST") and first.argval == me and then.opname.endswith(("_ATTR", "_METHOD")):
            used[then.opname.partition("_")[0]].add(then.argval)
    asks = {"hasattr", "getattr", "setattr"}.intersection(code.co_names)
    return used["LOAD"] - used["STORE"] - {text for text in code.co_consts if asks and isinstance(text, str)}
