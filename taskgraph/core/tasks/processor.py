"""The types of processors: what users compose, and what the framework creates from it."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Sequence
from functools import partial
from types import FunctionType, MethodType
from typing import Any, Protocol, TypeAlias

from taskgraph.core.tasks.channel import InboundChannel, OutboundChannel
from taskgraph.errors import UsageError
from taskgraph.ids import TaskId

Compute: TypeAlias = Callable[[Any, Any], object]
"""A function that is called as ``compute(ins, outs)``, with two tuples of channels."""

_SUSPENDS = inspect.CO_GENERATOR | inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR


class HasCompute(Protocol):
    """An object that can be composed as a processor."""

    def compute(self, ins: Sequence[InboundChannel], outs: Sequence[OutboundChannel]) -> object:
        """Get the values that are needed from `ins`, and put one value into each channel of `outs`."""


class Processor(Protocol):
    """A processor of the graph. It runs once per epoch. Its index identifies it, not the Python object."""

    @property
    def task(self) -> TaskId:
        """The task that composed it."""

    @property
    def index(self) -> int:
        """Its index in the order of composition."""

    @property
    def ins(self) -> tuple[Any, ...]:
        """Its in channels."""

    @property
    def outs(self) -> tuple[Any, ...]:
        """Its out channels. A processor without any is a sync point."""

    compute: Compute


def compute_of(processor: Compute | HasCompute) -> Compute:
    """Return the `compute` method of a processor, or the processor itself if it is a function."""
    if type(processor) is MethodType or type(processor) is FunctionType:
        _check_function(processor)
        return processor
    compute = getattr(processor, "compute", processor)
    if not callable(compute):
        raise UsageError(
            f"processor={processor!r} must be callable or have a compute method: compose a function of (ins, outs), or "
            "an object with compute(ins, outs)"
        )
    refuse_if_suspending(compute)
    return compute


def refuse_if_suspending(compute: Any) -> None:
    """Raise UsageError if a call would only create a generator or a coroutine, and run none of the processor's code."""
    while isinstance(compute, partial):
        compute = compute.func
    function = compute if inspect.isroutine(compute) else type(compute).__call__
    code = getattr(function, "__code__", None)
    if code is None or not code.co_flags & _SUSPENDS:
        return
    what, keyword = ("a generator", "yield") if code.co_flags & inspect.CO_GENERATOR else ("a coroutine", "await")
    raise UsageError(
        f"processor {function.__qualname__} is {what} function, so a call would not run its body: write a plain "
        f"function. Where it would {keyword}, end it, and compose the rest as another processor"
    )


def _check_function(function: MethodType | FunctionType) -> None:
    """Raise UsageError if a function cannot be called with two arguments, or if a call would not run it."""
    is_method = type(function) is MethodType
    plain = function.__func__ if isinstance(function, MethodType) else function
    code = getattr(plain, "__code__", None)
    if code is None or code.co_flags & (inspect.CO_VARARGS | _SUSPENDS):
        refuse_if_suspending(plain)
        return
    most = code.co_argcount - is_method
    if not most - len(plain.__defaults__ or ()) <= 2 <= most:
        name = plain.__name__
        raise UsageError(
            f"processor {plain.__qualname__} takes {most} arguments, but gets two, the tuples of its in and out "
            f"channels: write def {name}({'self, ' if is_method else ''}ins, outs)"
        )
