"""Find ``on_commit`` calls that read changing state of their task. They may run several epochs after their request.

That is correct as long as what they read does not change. So we find out from the bytecode what they may read, and use
digests to see whether it changes. If so, we watch a late call, since it may not take the branch with that read.

Two cases remain in doubt. A value that has changed only once may have done so within the call's own epoch. And a
function that picks from a history, as in ``self.losses[epoch]``, may get an entry that never changes.
"""

from __future__ import annotations

import inspect
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from types import FrameType, FunctionType, MethodType
from typing import Any

from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.system.origin import is_of_program
from taskgraph.core.tasks.on_commit import describe
from taskgraph.graph.audit.attribute_watch import AttributeWatch, attributes_of_task
from taskgraph.ids import Epoch
from taskgraph.state.comparing.contents import VERSION, Cache, ContentReader
from taskgraph.state.cpython.attribute_use import AttributeUse, use_of, uses_of_variable
from taskgraph.state.registry.attributes import attributes_of, named
from taskgraph.state.source.recipes import OF_FORM
from taskgraph.state.watching.roles import is_handle

_Labels = tuple[str, ...]
"""The attributes and items that lead from a task to a value, as in `AttributeUse`."""


class LateReads:
    """Watches the deferred calls of one task.

    `report` takes a finding, a key that is the same for all tasks of a class, and whether the finding is certain. It
    may raise an error, which keeps the call from using the value.
    """

    def __init__(self, replica: Replica, report: Callable[[str, object, bool], None]) -> None:
        self._replica, self._task, self._report = replica, replica.task, report
        self._calls: dict[object, tuple[str, list[dict[_Labels, int]]]] = {}
        """The name of each function, and the digests of what it reads in the first two epochs that registered it."""
        self._late_calls = Counter[object]()
        replica.calls.on_new_function, replica.calls.before_call = self._on_new_function, self._before_call

    # ---- deferred calls ----

    def _on_new_function(self, key: object, function: Callable[..., object], arguments: Sequence[object]) -> None:
        if watched := self._watch(self._reads(function, arguments)):
            self._calls.setdefault(key, (describe(function), []))[1].append(watched)

    def _before_call(self, key: object, epoch: Epoch) -> Callable[[], None] | None:
        """Watch a call if the task has since run another epoch, and return what ends that. The intervals double."""
        context = self._replica.context
        if key not in self._calls or context is None or context.epoch <= epoch:
            return None
        self._late_calls[key] += 1
        if self._late_calls[key].bit_count() > 1:
            return None
        name, samples = self._calls[key]
        now = {labels: self._digest(labels) for labels in samples[0]}
        changed = {labels for labels, digest in now.items() if digest not in (None, samples[0][labels])}
        again = {labels for labels in changed if len(samples) > 1 and now[labels] != samples[1].get(labels)}

        def on_access(attribute: str, frame: FrameType | None) -> None:
            use = None if frame is None else use_of(frame.f_code, frame.f_lasti, attribute)
            if use is None or use.is_test or (labels := (f".{attribute}", *use.labels)) not in changed:
                return
            is_passed_on = use.call is not None and isinstance(attributes_of_task(self._task)[attribute], list | dict)
            finding = (
                f"on_commit({name}) of task {self._replica.id} reads self.{attribute}, which epochs change: the call "
                f"for epoch {epoch} has run after epoch {context.epoch}. Pass that value as an argument, which "
                f"is copied at once: ctx.on_commit(function, self.{attribute})"
            )
            is_certain = labels in again and not (use.has_variable_index or is_passed_on)
            self._report(finding, (type(self._task), name), is_certain)

        return AttributeWatch(self._task, {labels[0][1:] for labels in changed}, on_access).close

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
        reader = ContentReader(
            complete=False, summary=self._without_task, summarized=(), cache=Cache(), version=VERSION
        )
        return hash(tuple(digest for _, _, digest in reader.by_path(value)))

    def _without_task(self, value: object) -> int | None:
        return 0 if value is self._task or is_handle(value) else None


def _parts_by_label(value: Any) -> dict[str, object]:
    if isinstance(value, dict):
        return {f"[{key!r}]": item for key, item in dict.items(value) if type(key) is str}
    return dict(named(attributes_of(value)))
