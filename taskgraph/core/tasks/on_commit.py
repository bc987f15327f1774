"""Pickle the calls that tasks have registered with `Context.on_commit`, until their epoch can no longer be undone.

A call is pickled when it is registered. This copies its arguments, and the call can be stored in the snapshots of the
task and run in another process. Things that belong to the program are pickled by name: the task itself, everything that
can be imported, standard output and standard error. Python does not pickle lambdas and nested functions. For these the
code and the captured variables are pickled; their globals are those of their module, which every rank has.

`taskgraph._native.tasks.commit_calls` keeps the calls, and makes them.
"""

from __future__ import annotations

import copyreg
import functools
import importlib
import importlib.util
import io
import marshal
import pickle
import re
import sys
from collections.abc import Callable, Mapping
from types import CellType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any, Protocol

import numpy as np

from taskgraph.core.tasks.codec import reduced
from taskgraph.core.tasks.device_memory import portable_reducers
from taskgraph.core.tasks.pickled_names import Unpickler, find, is_at_module_level, reduce_ours
from taskgraph.core.tasks.stored_code import ForeignCode, reduce_code
from taskgraph.core.tasks.syntax import PYTHON
from taskgraph.ids import Epoch

CALLS = "(calls that wait for a commit)"
"""Name of the last part of a snapshot, which contains the calls."""

INDEX_BITS = 24
"""The low bits of a call's number, which hold its index within the epoch. The higher bits hold the epoch."""

_HAS_CODE = b"nested function|_make_function"
_OWN_MARKS = importlib.util.MAGIC_NUMBER, b"\x8c%c%s" % (len(PYTHON), PYTHON.encode())
"""What the pickle of a lambda contains, and how it names this Python: in earlier releases, and now."""

IsDone = Callable[[float], bool]
"""Returns whether the futures and threads that a call has started have ended, now or within some seconds."""


class CallWatcher(Protocol):
    """Follows what the callbacks of a task do."""

    def begin(self, turn: int, *, is_committed: bool = False) -> None:
        """Note that the call with a number begins, or ``committed`` for an epoch."""

    def end(self) -> IsDone | None:
        """Note that it has returned. Return None unless it has left work running."""


def epoch_of_call(number: int) -> Epoch:
    """Return the epoch that has registered the call with a number."""
    return number >> INDEX_BITS


def make_call(function: Callable[..., object], arguments: tuple[Any, ...], keywords: Mapping[str, Any]) -> None:
    """Call a function. This frame shows that the files which it opens are the program's, even if it is a library's."""
    function(*arguments, **keywords)


def pickled_for(task: object, value: object) -> bytes:
    """Pickle a value for the snapshot of a task. It may refer to the task, and hold lambdas and nested functions."""
    stream = io.BytesIO()
    _Pickler(stream, task).dump(value)
    return stream.getvalue()


def unpickled_for(task: object, data: bytes) -> Any:
    """Return the value that `pickled_for` was given, for the task that has taken its place."""
    return _Unpickler(io.BytesIO(data), task).load()


def refuse_foreign_calls(task: object, saved: bytes, calls_done: int) -> None:
    """Raise `ForeignCode` now if some saved calls would raise it later, when a checkpoint may have replaced theirs."""
    for number, pickled, *_ in pickle.loads(saved) if saved else ():
        if number >= calls_done and re.search(_HAS_CODE, pickled) and not any(map(pickled.__contains__, _OWN_MARKS)):
            try:
                unpickled_for(task, pickled)
            except Exception as error:  # any other is reported when the call is made
                if isinstance(error, ForeignCode):
                    raise


def describe(function: object) -> str:
    """Return the name of a callable, for messages."""
    if isinstance(function, functools.partial):
        return describe(function.func)
    return getattr(function, "__qualname__", None) or repr(function)


class _Pickler(pickle.Pickler):
    def __init__(self, stream: io.BytesIO, task: object) -> None:
        super().__init__(stream, protocol=5)
        self.dispatch_table = {**copyreg.dispatch_table, **portable_reducers, np.ndarray: reduced}
        self._task = task

    def persistent_id(self, thing: Any) -> str | None:
        if thing is self._task:
            return "task"
        if thing is find:
            return "find"
        if thing is sys.stdout or thing is sys.stderr:
            return "stdout" if thing is sys.stdout else "stderr"
        if isinstance(thing, io.IOBase) and not isinstance(thing, io.StringIO | io.BytesIO):
            raise TypeError(f"the open file {getattr(thing, 'name', thing)!r} cannot be pickled")
        return None

    def reducer_override(self, thing: Any) -> Any:
        if ours := reduce_ours(thing):
            return ours
        if type(thing) is CodeType:
            return reduce_code(thing)
        if type(thing) is ModuleType:
            return importlib.import_module, (thing.__name__,)
        if type(thing) is FunctionType and not is_at_module_level(thing):
            return _reduced_function(thing)
        if type(thing) is MethodType and getattr(thing.__self__, thing.__name__, None) != thing:  # a private name
            return _bind, (thing.__func__, thing.__self__)
        return NotImplemented


class _Unpickler(Unpickler):
    def __init__(self, stream: io.BytesIO, task: object) -> None:
        super().__init__(stream)
        self._task = task

    def persistent_load(self, name: Any) -> Any:
        return self._task if name == "task" else find if name == "find" else getattr(sys, name)


def _bind(function: FunctionType, to: object) -> MethodType:
    return MethodType(function, to)


def _reduced_function(function: FunctionType) -> Any:
    cells = function.__closure__ or ()
    made_of = (function.__code__, function.__module__)
    captured = [cell.cell_contents for cell in cells]  # not in `made_of`, because the function may have captured itself
    state = (captured, function.__defaults__, function.__kwdefaults__, function.__qualname__)
    return _function_of, made_of, state, None, None, _fill_function


def _function_of(code: CodeType, module: str) -> FunctionType:
    names = vars(importlib.import_module(module))
    return FunctionType(code, names, closure=tuple(CellType() for _ in code.co_freevars))


def _make_function(magic: bytes, code: bytes, module: str, cells: int) -> FunctionType:
    """Load what earlier releases have stored. Each version of Python has a range of 50 magic numbers."""
    if (python := f"3.{(int.from_bytes(magic[:2], 'little') - 2900) // 50}") != PYTHON:
        raise ForeignCode.of("a function that was given to on_commit", python)
    return _function_of(marshal.loads(code), module)


def _fill_function(function: FunctionType, state: Any) -> None:
    captured, function.__defaults__, function.__kwdefaults__, function.__qualname__ = state
    for cell, value in zip(function.__closure__ or (), captured, strict=True):
        cell.cell_contents = value
