"""Find ``on_commit`` calls that read changing state of their task. They may run several epochs after their request.

That is correct as long as what they read does not change. So we find out from the bytecode what they read, and use
digests to see whether it changes. None of the user's code is called.
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from types import FunctionType, MethodType
from typing import Any

from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.system.origin import is_of_program
from taskgraph.core.tasks.on_commit import describe
from taskgraph.graph.audit.attribute_watch import attributes_of_task
from taskgraph.ids import Epoch
from taskgraph.state.attributes import attributes_of, named
from taskgraph.state.content_cache import Cache
from taskgraph.state.contents import ContentReader
from taskgraph.state.cpython.attribute_use import AttributeUse, uses_of_variable
from taskgraph.state.recipes import OF_FORM
from taskgraph.state.roles import is_handle

_Labels = tuple[str, ...]
"""The attributes and items that lead from a task to a value, as in `AttributeUse`."""


class LateReads:
    """Watches the deferred calls of one task."""

    def __init__(self, replica: Replica) -> None:
        self._replica, self._task = replica, replica.task
        self._calls: dict[object, tuple[str, dict[_Labels, int]]] = {}
        self._late_calls = Counter[object]()
        self._found: list[tuple[object, str]] = []
        replica.calls.on_new_function, replica.calls.before_call = self._on_new_function, self._before_call

    def findings(self) -> list[tuple[object, str]]:
        """Return ``(key, warning)`` for each new finding. The key is the same for all tasks of a class."""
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
        """Return the digests of those values that are state."""
        return {labels: digest for labels in reads if (digest := self._digest(labels)) is not None}

    def _changed(self, watched: dict[_Labels, int]) -> str:
        """Return the name of a watched value that has changed, or an empty string."""
        changed = (labels for labels, digest in watched.items() if self._digest(labels) != digest)
        return next((f"self{labels[0]}" for labels in changed), "")

    def _digest(self, labels: _Labels) -> int | None:
        """Follow `labels` as far as possible, and return a digest of that value, or None if it is no state."""
        value: object = self._task
        for label in labels:
            parts = dict(named(attributes_of_task(value))) if value is self._task else _parts_by_label(value)
            if label not in parts:  # a method, or an element of an array
                break
            if is_handle(value := parts[label]):
                return None
        if value is self._task:
            return None
        reader = ContentReader(complete=False, summary=self._without_task, summarized=(), cache=Cache())
        return hash(tuple(digest for _, _, digest in reader.by_path(value)))

    def _without_task(self, value: object) -> int | None:
        return 0 if value is self._task or is_handle(value) else None


def _parts_by_label(value: Any) -> dict[str, object]:
    if isinstance(value, dict):
        return {f"[{key!r}]": item for key, item in dict.items(value) if type(key) is str}
    return dict(named(attributes_of(value)))
