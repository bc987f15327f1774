"""Check every task after its first epoch for mistakes that are certain, and therefore raise errors.

A task must not draw from an unprotected generator that `init` has created, since a failure would reset it. And `exit`,
`committed` and `on_commit` calls must not read results that epochs have left in unprotected attributes, since they may
run on a rank that has run no epoch of the task. `taskgraph.graph.audit.carried` finds more mistakes, but only warns
about them unless the job is strict.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache

import numpy as np

from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.tasks.context import Context
from taskgraph.errors import UsageError
from taskgraph.graph.audit.shared_generators import GENERATORS
from taskgraph.graph.audit.task_digests import Digests, TaskDigests
from taskgraph.state.contents import MAX_BYTES
from taskgraph.state.cpython.names import attributes_needed

_RESULTS = (int, float, complex, str, bytes, np.generic, np.ndarray)
_AFTER_EPOCHS = ("exit", "committed")
_attributes_needed = lru_cache(256)(attributes_needed)


class FirstEpochCheck:
    """Checks one task. Created when its `init` has returned."""

    def __init__(self, replica: Replica) -> None:
        self._id, self._task, self._calls, self._arrays = replica.id, replica.task, replica.calls, replica.arrays
        attributes = vars(replica.task)
        self._had = {name: value is not None for name, value in attributes.items()}
        self._generators: dict[str, object] = {}
        self._after_init: dict[str, Digests | None] = {}
        if replica.has_only_arrays:  # otherwise a ``save`` function may save a generator, or a result
            self._generators = {name: value for name, value in attributes.items() if type(value) in GENERATORS}
            watched = self._generators.keys() | (read_after_epochs(replica.task) & attributes.keys())
            self._after_init = {name: self._digests(name) for name in watched}

    def __call__(self) -> None:
        """Raise `UsageError` if the task has made one of the mistakes in the epoch that has just ended."""
        for name, generator in self._generators.items():
            if vars(self._task).get(name) is generator and self._has_changed(name):
                raise UsageError(
                    f"task {self._id} draws from self.{name}, which init created: after a failure it would produce the "
                    "same numbers again. Draw from ctx.rng, or protect the generator"
                )
        for method in sorted(self._calls.methods):
            for name, _ in self._epochs_set(method):
                raise UsageError(
                    f"on_commit was given self.{method} of task {self._id}, which reads self.{name}. Later epochs may "
                    "have overwritten that before the call: pass the value as an argument, as in "
                    f"ctx.on_commit(self.{method}, self.{name})"
                )
        for method in _AFTER_EPOCHS:
            self._check_last(method)

    def _check_last(self, method: str) -> None:
        """Check `exit` or `committed`."""
        reads = f"{method} of task {self._id} reads self"
        for name, value in self._epochs_set(method):
            if isinstance(value, Context):
                raise UsageError(
                    f"{reads}.{name}, a context, which exists only during an epoch: a rank that takes over the task "
                    "may not have run one. Call functions directly instead of through on_commit, and set any other "
                    "values in init"
                )
            why = "which is None after init" if name in self._had else "which is set during epochs but not in init"
            raise UsageError(
                f"{reads}.{name}, {why}: a rank that takes over the task may not have run any epoch. {_protect(name)}"
            )
        for name in sorted(self._after_init.keys() & _read_by(self._task, method)):
            if isinstance(vars(self._task).get(name), _RESULTS) and self._has_changed(name):
                why = "which epochs change: after a failure it would have an older value"
                raise UsageError(f"{reads}.{name}, {why}. {_protect(name)}")

    def _epochs_set(self, method: str) -> Iterator[tuple[str, object]]:
        """Yield the attributes that a method reads and that only epochs have set, with their values."""
        has, kind = vars(self._task), type(self._task)
        for name in sorted(_read_by(self._task, method) & has.keys()):
            if not hasattr(kind, name) and self._is_new(name, has[name]):
                yield name, has[name]

    def _has_changed(self, name: str) -> bool:
        return self._digests(name) not in (None, self._after_init[name])

    def _digests(self, name: str) -> Digests | None:
        """Return the checksums of a generator or a result, or None if it is something else, huge, or protected."""
        value = vars(self._task)[name]
        if isinstance(value, np.ndarray):
            is_protected = any(np.may_share_memory(value, array) for array in self._arrays)
            if is_protected or value.nbytes > MAX_BYTES or value.dtype.hasobject:
                return None
        elif not isinstance(value, (*_RESULTS, *GENERATORS)):
            return None
        return TaskDigests(self._task, (), ()).of_attribute(name)

    def _is_new(self, name: str, value: object) -> bool:
        """Return True if only epochs have set an attribute: after `init` it was missing, or it was None."""
        return name not in self._had or (not self._had[name] and isinstance(value, _RESULTS))


def _protect(name: str) -> str:
    return f"Protect it, as in self.{name} = framework.protect({name!r}, ...), and write into it"


def read_after_epochs(task: object) -> set[str]:
    """Return the attributes that a task reads in `exit` or `committed`."""
    return {name for method in _AFTER_EPOCHS for name in _read_by(task, method)}


def _read_by(task: object, method: str) -> set[str]:
    code = getattr(getattr(type(task), method, None), "__code__", None)
    return set() if code is None else _attributes_needed(code)
