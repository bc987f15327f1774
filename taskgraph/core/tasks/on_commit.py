"""The calls that tasks have registered with `Context.on_commit`, until their epoch can no longer be undone.

A call is pickled when it is registered. This copies its arguments, and the call can be stored in the snapshots of the
task and run in another process. Things that belong to the program are pickled by name: the task itself, everything that
can be imported, standard output and standard error. Python does not pickle lambdas and nested functions. For these the
code and the captured variables are pickled; their globals are those of their module, which every rank has.

Most calls give numbers and text to the same few functions. Such arguments cannot change, so they wait as they are, and
the function is pickled once.
"""

from __future__ import annotations

import copyreg
import functools
import importlib
import importlib.util
import io
import marshal
import pickle
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping
from types import BuiltinMethodType, CellType, FunctionType, MethodType, ModuleType
from typing import Any, Protocol, TypeAlias

import numpy as np

from taskgraph.core.tasks.codec import reduced
from taskgraph.core.tasks.device_memory import portable_reducers
from taskgraph.core.tasks.pickled_names import Unpickler, find, is_at_module_level, reduce_ours
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch

CALLS = "(calls that wait for a commit)"
"""Name of the last part of a snapshot, which contains the calls."""

_INDEX_BITS = 24
"""The low bits of a call's number, which hold its index within the epoch. The higher bits hold the epoch."""

_Call: TypeAlias = tuple[int, bytes] | tuple[int, bytes, tuple[Any, ...]]
"""The number of a call, and then the pickle of all of it, or the pickle of its function and its plain arguments."""

_FUNCTIONS = frozenset({FunctionType, MethodType, BuiltinMethodType})
_PLAIN = frozenset({type(None), bool, int, float, complex, str, bytes, np.float64, np.float32, np.int64, np.int32})

_INSTEAD = (
    "pass on_commit a function or a method of the task, with strings, numbers and arrays as arguments, and let it open "
    "files and connections itself"
)


IsDone = Callable[[float], bool]
"""Returns whether the futures and threads that a call has started have ended, now or within some seconds."""


class CallWatcher(Protocol):
    """Follows what the callbacks of a task do."""

    def begin(self, turn: int, *, is_committed: bool = False) -> None:
        """Note that the call with a number begins, or ``committed`` for an epoch."""

    def end(self) -> IsDone | None:
        """Note that it has returned. Return None unless it has left work running."""


class CommitCalls:
    """The pending calls of one task, in the order in which they were registered.

    Attributes
    ----------
    is_open
        True while an epoch is composed or computed: only then can a call be registered.
    on_new_function, before_call
        For the audit. Both first get a key of the function. The former also gets the function and its arguments in the
        first two epochs that register it. The latter gets the epoch of each call, and may return a function to call
        after it.
    watcher
        Without one, a call is done when it returns.
    """

    def __init__(self, task: object) -> None:
        self._task = task
        self._waiting: deque[_Call] = deque()
        self._pickles: dict[Callable[..., object], bytes] = {}
        self._functions: dict[bytes, Callable[..., object]] = {}
        self.is_open = True
        self.on_new_function: Callable[[object, Callable[..., object], tuple[Any, ...]], None] | None = None
        self.before_call: Callable[[object, Epoch], Callable[[], None] | None] | None = None
        self._known_until: dict[object, Epoch] = {}
        self.watcher: CallWatcher | None = None
        self._loaded: tuple[_Call, ...] = ()
        self._unfinished: deque[tuple[_Call, IsDone | None]] = deque()
        """The calls that have returned, from the first whose work still runs."""
        self._done = 0

    def __len__(self) -> int:
        return len(self._waiting) + len(self._unfinished)

    def add(
        self, epoch: Epoch, function: Callable[..., object], arguments: tuple[Any, ...], keywords: Mapping[str, Any]
    ) -> int:
        """Register a call, and return its size in bytes. Its arguments are copied now.

        Raises
        ------
        UsageError
            See `Context.on_commit`.
        """
        waiting, first = self._waiting, epoch << _INDEX_BITS
        number = first if not waiting or waiting[-1][0] < first else waiting[-1][0] + 1
        if number >> _INDEX_BITS != epoch:
            raise UsageError(f"on_commit was called more than {1 << _INDEX_BITS} times")
        known = self._known_until
        if self.on_new_function is not None and known.get(key := _key_of(function), -1) < epoch and self.is_open:
            known[key] = sys.maxsize if key in known else epoch
            self.on_new_function(key, function, arguments)
        is_plain = self.is_open and not keywords and _PLAIN.issuperset(map(type, arguments))
        if is_plain and (name := self._pickled_by_name(function)) is not None:
            waiting.append((number, name, arguments))
            return sum(map(sys.getsizeof, arguments), len(name))
        self._check(function)
        data = self._pickled(function, (function, arguments, keywords))
        waiting.append((number, data))
        return len(data)

    def _pickled_by_name(self, function: Any) -> bytes | None:
        """Return the pickle of a function if that has no more than its name, and else None."""
        if type(function) not in _FUNCTIONS:  # other things that can be called may have no hash
            return None
        data = self._pickles.get(function)
        if data is None and self._has_name(function):
            data = self._pickles[function] = self._pickled(function, function)
            self._functions[data] = function
        return data

    def _has_name(self, function: Any) -> bool:
        if type(function) is MethodType:
            name = getattr(function, "__name__", "")
            return function.__self__ is self._task and getattr(self._task, name, None) == function
        return is_at_module_level(function)

    def _pickled(self, function: Callable[..., object], value: object) -> bytes:
        try:
            return pickled_for(self._task, value)
        except Exception as error:
            raise UsageError(
                f"on_commit({describe(function)}) cannot be saved until the commit: {type(error).__name__}: {error}; "
                f"{_INSTEAD}"
            ) from error

    def _check(self, function: Callable[..., object]) -> None:
        if not self.is_open:
            raise UsageError(
                "on_commit was called between two epochs or after the last: "
                "what happens there cannot be undone, so call the function directly"
            )
        if not callable(function):
            raise UsageError(
                f"on_commit was given {function!r}, which is not a function: "
                "write on_commit(function, argument, ...), without calling the function"
            )
        if type(function) is BuiltinMethodType and isinstance(function.__self__, _CONTAINERS):
            raise UsageError(
                f"on_commit({describe(function)}) would change a copy of the "
                f"{type(function.__self__).__name__}: on_commit is for effects outside the program, such as files or "
                "a terminal; change the task's state in the epoch itself"
            )

    def is_due(self, epoch: Epoch) -> bool:
        """Return True if a call of this epoch or an earlier one is pending."""
        return bool(self._unfinished) or (bool(self._waiting) and self._waiting[0][0] >> _INDEX_BITS <= epoch)

    def make_all(self, epoch: Epoch, made: Callable[[int], None]) -> None:
        """Run the pending calls of an epoch and of earlier ones. After each, give `made` what `make` has returned."""
        waiting, end = self._waiting, (epoch + 1) << _INDEX_BITS
        if self._unfinished:
            made(self.settle())
        while waiting and waiting[0][0] < end:
            made(self.make())

    def make(self) -> int:
        """Run the first pending call, and remove it.

        Returns
        -------
        int
            All calls with a lower number are done.
        """
        call = self._waiting[0]
        number, data = call[0], call[1]
        if len(call) == 3:
            function, arguments, keywords = self._functions.get(data) or self._unpickled(data), call[2], {}
        else:
            function, arguments, keywords = self._unpickled(data)
        after = None if self.before_call is None else self.before_call(_key_of(function), number >> _INDEX_BITS)
        if (watcher := self.watcher) is not None:
            watcher.begin(number)
        try:
            function(*arguments, **keywords)
            if sys.stdout is not None:
                sys.stdout.flush()  # or the output is lost if this process dies after the call counts as made
        except Exception as error:
            error.add_note(f"on_commit called {describe(function)} for epoch {number >> _INDEX_BITS}.")
            if "read-only" in str(error):
                error.add_note("It must not change the state of the task.")
            raise
        finally:
            is_done = None if watcher is None else watcher.end()
            if after is not None:
                after()
        self._unfinished.append((self._waiting.popleft(), is_done))
        return self.settle()

    def settle(self, wait_s: float = 0.0) -> int:
        """Forget the calls that are done, or will be within some time. Return a number as `make` does."""
        self._done = self.done_within(wait_s)
        while self._unfinished and self._unfinished[0][0][0] < self._done:
            self._unfinished.popleft()
        return self._done

    def done_within(self, wait_s: float) -> int:
        """Return the result of `settle`, and change nothing. Any thread may call this to wait."""
        done, until = self._done, time.monotonic() + wait_s
        for call, is_done in self._unfinished.copy() if wait_s else self._unfinished:
            if is_done is not None and not is_done(until - time.monotonic()):
                break
            done = call[0] + 1
        return done

    def first_turn(self, boundary: Epoch | None) -> int:
        """Return the number of the first call that is not done, or else of the first after a boundary, if given."""
        if self._unfinished or self._waiting:
            return self._unfinished[0][0][0] if self._unfinished else self._waiting[0][0]
        return sys.maxsize if boundary is None else boundary << _INDEX_BITS

    def rewind(self, boundary: Epoch) -> int:
        """Make all calls of the restored snapshot pending again, and return `first_turn`."""
        self._waiting = deque(self._loaded)
        return self.first_turn(boundary)

    def _unpickled(self, data: bytes) -> Any:
        return unpickled_for(self._task, data)

    def save(self) -> bytes:
        """Return the pending calls as bytes for a snapshot. Without pending calls the result is empty."""
        calls = (*(call for call, _ in self._unfinished), *self._waiting)
        return pickle.dumps(calls, protocol=5) if calls else b""

    def load(self, data: bytes | bytearray, calls_done: int = 0) -> None:
        """Restore the pending calls from a snapshot, except those numbered below `calls_done`, which have been made."""
        self._loaded, self._done = pickle.loads(data) if data else (), 0
        self._waiting, self._unfinished = deque(self._loaded), deque()
        self.forget(calls_done)
        self.is_open = True

    def forget(self, calls_done: int) -> None:
        """Remove the calls with a number below `calls_done`, which have been made."""
        while self._waiting and self._waiting[0][0] < calls_done:
            self._waiting.popleft()


def epoch_of_call(number: int) -> Epoch:
    """Return the epoch that has registered the call with a number."""
    return number >> _INDEX_BITS


def _key_of(function: object) -> object:
    """Return what a function has in common with its copies: a lambda is made anew in each epoch, and by each pickle."""
    code = getattr(function.func if type(function) is functools.partial else function, "__code__", None)
    return None if code is None else (code.co_qualname, code.co_firstlineno)


def pickled_for(task: object, value: object) -> bytes:
    """Pickle a value for the snapshot of a task. It may refer to the task, and hold lambdas and nested functions."""
    stream = io.BytesIO()
    _Pickler(stream, task).dump(value)
    return stream.getvalue()


def unpickled_for(task: object, data: bytes) -> Any:
    """Return the value that `pickled_for` was given, for the task that has taken its place."""
    return _Unpickler(io.BytesIO(data), task).load()


def make_saved_calls(saved: bytes, calls_done: int) -> None:
    """Run the pending calls in the snapshot of a task that no longer exists. They must not refer to it."""
    calls = CommitCalls(None)
    calls.load(saved, calls_done)
    calls.make_all(sys.maxsize, lambda made: None)


def describe(function: object) -> str:
    """Return the name of a callable, for messages."""
    if isinstance(function, functools.partial):
        return describe(function.func)
    return getattr(function, "__qualname__", None) or repr(function)


_CONTAINERS = (list, dict, set, deque, bytearray, io.StringIO, io.BytesIO)
"""Containers. Their methods have no effect outside the program."""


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
    made_of = (importlib.util.MAGIC_NUMBER, marshal.dumps(function.__code__), function.__module__, len(cells))
    captured = [cell.cell_contents for cell in cells]  # not in `made_of`, because the function may have captured itself
    state = (captured, function.__defaults__, function.__kwdefaults__, function.__qualname__)
    return _make_function, made_of, state, None, None, _fill_function


def _make_function(python: bytes, code: bytes, module: str, cells: int) -> FunctionType:
    if python != importlib.util.MAGIC_NUMBER:
        raise UsageError("a function given to on_commit was saved by another version of Python: use that version")
    names = vars(importlib.import_module(module))
    return FunctionType(marshal.loads(code), names, closure=tuple(CellType() for _ in range(cells)))


def _fill_function(function: FunctionType, state: Any) -> None:
    captured, function.__defaults__, function.__kwdefaults__, function.__qualname__ = state
    for cell, value in zip(function.__closure__ or (), captured, strict=True):
        cell.cell_contents = value
