"""Find code that reads changing protected state at a time that depends on failures or on the pace of snapshots.

A ``cached_property`` is computed again after a failure, from the state at that time. An ``on_commit`` call may run
several epochs after it was requested. Both are correct as long as what they read does not change. So we find out from
the bytecode what they read, and use digests to see whether it changes. None of the user's code is called.
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from types import FunctionType, MethodType
from typing import Any

from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.system.origin import is_of_program
from taskgraph.core.tasks.on_commit import describe
from taskgraph.graph.audit.attribute_watch import attributes_of_task
from taskgraph.graph.audit.task_digests import TaskDigests
from taskgraph.ids import Epoch
from taskgraph.state.adapter import SCRATCH_OBJECTS
from taskgraph.state.attributes import attributes_of, named
from taskgraph.state.content_cache import Cache
from taskgraph.state.contents import ContentReader
from taskgraph.state.cpython.attribute_use import AttributeUse, uses_of_variable
from taskgraph.state.recipes import OF_FORM

_Labels = tuple[str, ...]
"""The attributes and items that lead from a task to a value, as in `AttributeUse`."""


class ProtectedReads:
    """Watches the cached properties and the deferred calls of one task.

    Parameters
    ----------
    digests
        Knows which objects are protected.
    """

    def __init__(self, replica: Replica, digests: TaskDigests) -> None:
        self._replica, self._task, self._digests = replica, replica.task, digests
        cls, has = type(self._task), attributes_of_task(self._task)
        members = {name: one for base in reversed(cls.__mro__) for name, one in vars(base).items()}
        self._cached = {
            name: self._watch(self._reads(one.func, (self._task,)))
            for name, one in members.items()
            if isinstance(one, cached_property) and name not in has  # otherwise init has computed it
        }
        self._calls: dict[object, tuple[str, dict[_Labels, int]]] = {}
        self._late_calls = Counter[object]()
        self._found: list[tuple[object, str]] = []
        replica.calls.on_new_function, replica.calls.before_call = self._on_new_function, self._before_call

    def findings(self) -> list[tuple[object, str]]:
        """Return ``(key, warning)`` for each new finding. The key is the same for all tasks of a class."""
        has = attributes_of_task(self._task)
        for name in [name for name in self._cached if name in has]:
            if self._digests.is_protected(has[name]) or id(has[name]) in SCRATCH_OBJECTS:  # such as a view
                del self._cached[name]
            elif changed := self._changed(self._cached[name]):
                del self._cached[name]
                warning = (
                    f"self.{name} of task {self._replica.id} is a cached_property that is computed from {changed}, "
                    "which epochs change: after a failure it would be computed again, from a later value. Compute it "
                    "in init, or keep it in protected state"
                )
                self._found.append(((type(self._task), name), warning))
        found, self._found = self._found, []
        return found

    # ---- deferred calls ----

    def _on_new_function(self, key: object, function: Callable[..., object], arguments: Sequence[object]) -> None:
        if watched := self._watch(self._reads(function, arguments)):
            self._calls[key] = describe(function), watched

    def _before_call(self, key: object, epoch: Epoch) -> None:
        """Check what a call is about to read, if the task has since run another epoch. The intervals double."""
        context = self._replica.context
        if key not in self._calls or context is None or context.epoch <= epoch:
            return
        self._late_calls[key] += 1
        name, watched = self._calls[key]
        if self._late_calls[key].bit_count() == 1 and (changed := self._changed(watched)):
            del self._calls[key]
            warning = (
                f"on_commit({name}) of task {self._replica.id} reads {changed}, which epochs change: the call for "
                f"epoch {epoch} has run after epoch {context.epoch}. Pass that value as an argument, which "
                f"is copied at once: ctx.on_commit(function, {changed})"
            )
            self._found.append(((type(self._task), name), warning))

    # ---- what a function reads ----

    def _reads(self, function: Any, arguments: Sequence[object], depth: int = 3) -> Iterator[_Labels]:
        """Yield what a function reads from the task, which it gets as an argument or has captured in a closure."""
        if isinstance(function, partial):
            yield from self._reads(function.func, (*function.args, *arguments), depth)
        elif isinstance(function, MethodType):
            yield from self._reads(function.__func__, (function.__self__, *arguments), depth)
        elif isinstance(function, FunctionType) and depth and is_of_program(function.__module__):
            code, cells = function.__code__, [cell.cell_contents for cell in function.__closure__ or ()]
            variables = [*zip(code.co_varnames[: code.co_argcount], arguments, strict=False)]
            for name, value in (*variables, *zip(code.co_freevars, cells, strict=True)):
                for use in uses_of_variable(code, name) if value is self._task else ():
                    yield from self._through_methods(use, depth)

    def _through_methods(self, use: AttributeUse, depth: int) -> Iterator[_Labels]:
        if not use.labels or use.overwrites or (use.call and "".join(use.call.function[-1:]) in OF_FORM):
            return
        member = inspect.getattr_static(type(self._task), use.labels[0][1:], None)
        method = member.fget if isinstance(member, property) else member
        if isinstance(method, FunctionType):
            yield from self._reads(method, (self._task,), depth - 1)
        else:
            yield use.labels

    def _watch(self, reads: Iterator[_Labels]) -> dict[_Labels, int]:
        """Return the digests of those values that are protected."""
        return {labels: digest for labels in reads if (digest := self._digest(labels)) is not None}

    def _changed(self, watched: dict[_Labels, int]) -> str:
        """Return the name of a watched value that has changed, or an empty string."""
        changed = (labels for labels, digest in watched.items() if self._digest(labels) != digest)
        return next((f"self{labels[0]}" for labels in changed), "")

    def _digest(self, labels: _Labels) -> int | None:
        """Follow `labels` as far as possible, and return a digest of that value, or None if it is not protected."""
        value: object = self._task
        is_protected = False
        for label in labels:
            parts = dict(named(attributes_of_task(value))) if value is self._task else _parts_by_label(value)
            if label not in parts:  # a method, or an element of an array
                break
            value = parts[label]
            is_protected = is_protected or self._digests.is_protected(value)
        if not is_protected:
            return None
        reader = ContentReader(complete=False, summary=self._without_task, summarized=(), cache=Cache())
        return hash(tuple(digest for _, _, digest in reader.by_path(value)))

    def _without_task(self, value: object) -> int | None:
        return 0 if value is self._task else None


def _parts_by_label(value: Any) -> dict[str, object]:
    if isinstance(value, dict):
        return {f"[{key!r}]": item for key, item in dict.items(value) if type(key) is str}
    return dict(named(attributes_of(value)))
