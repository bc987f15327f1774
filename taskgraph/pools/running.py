"""Run a call, and turn its outcome back into a result or an exception."""

from __future__ import annotations

import os
import time
import traceback
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import cache
from importlib.util import find_spec
from types import FunctionType
from typing import Any

from taskgraph.errors import CallFailed
from taskgraph.graph.random_streams import call_seeded
from taskgraph.pools.calls import CallSeries, unpack
from taskgraph.pools.memmaps import explaining_writes
from taskgraph.pools.messages import POSITION, CallKey, CallOutcome, PackedCall
from taskgraph.pools.pickling import ResultPickler, classes_among, load_result

_TASKGRAPH = os.path.dirname(os.path.dirname(__file__)) + os.sep


class RemoteTraceback(Exception):
    """The cause of an exception from another process. Its message is the traceback there."""


@cache
def has_joblib() -> bool:
    """Return whether joblib is installed."""
    return find_spec("joblib") is not None


def sequential_joblib() -> AbstractContextManager[object]:
    """Return a context in which joblib starts no processes, since every core already has a call."""
    if not has_joblib():
        return nullcontext()
    from joblib import parallel_config

    context: AbstractContextManager[object] = parallel_config(backend="sequential")
    return context


class CallRunner:
    """Runs the initializer, and then calls. Each call gets fresh copies, so it cannot affect later ones.

    Attributes
    ----------
    error
        The exception of the last call, for a debugger.
    """

    def __init__(self, seed: int, initializer: PackedCall | None) -> None:
        self._seed = seed
        self._initialized: dict[str, dict[str, Any]] = {}
        self._memmaps: set[int] = set()  # those of the initializer, which may keep them for the calls
        self._failure: CallOutcome | None = None
        self.error: BaseException | None = None
        if initializer is not None:
            try:
                with explaining_writes(self._memmaps):
                    self._initialize(initializer)
            except Exception as error:
                self._failure = outcome_of_error(b"", error, ())

    def _initialize(self, call: PackedCall) -> None:
        """Note the script's variables that the initializer changes. Calls get these in place of their own copies."""
        initializer, definitions = unpack(call)
        namespaces = _namespaces(definitions)
        before = [{name: (one, CallSeries().digest(one)) for name, one in each.items()} for each in namespaces]
        call_seeded((self._seed, "initializer"), initializer)
        for namespace, old in zip(namespaces, before, strict=True):
            for name, value in namespace.items():
                is_rebound = name not in old or value is not old[name][0]
                is_data = not isinstance(value, FunctionType | type) and name != "__builtins__"
                if is_rebound or (is_data and CallSeries().digest(value) != old[name][1]):
                    self._initialized.setdefault(namespace.get("__name__", ""), {})[name] = value

    def run(self, call: PackedCall, begins: Callable[[], object] = lambda: None) -> CallOutcome:
        """Run a call. `begins` is called once the call is loaded, which may have taken slow imports."""
        if self._failure is not None:
            return self._failure._replace(key=call.key)
        self.error, classes, began = None, [], time.monotonic()
        try:
            with explaining_writes(set(self._memmaps)):
                function, definitions = unpack(call)
                classes = classes_among(definitions)
                for namespace in _namespaces(definitions):
                    namespace.update(self._initialized.get(namespace.get("__name__", ""), ()))
                begins()
                # The seed must not depend on the digest, or a needless difference there would change the result.
                outcome = outcome_of(
                    call.key, call_seeded((self._seed, *POSITION.unpack_from(call.key)), function), classes
                )
        except (Exception, SystemExit) as error:
            self.error, outcome = error, outcome_of_error(call.key, error, classes)
        return outcome._replace(seconds=time.monotonic() - began)


def _namespaces(definitions: Sequence[Any]) -> list[dict[str, Any]]:
    return list({id(one.__globals__): one.__globals__ for one in definitions if type(one) is FunctionType}.values())


def outcome_of(key: CallKey, result: object, classes: Sequence[type]) -> CallOutcome:
    """Return the outcome of a call that has returned. Raise CallFailed if its result cannot be pickled."""
    try:
        return CallOutcome(key, "returned", ResultPickler(classes).dumps(result))
    except Exception as error:
        raise CallFailed(f"a result of type {type(result).__name__} cannot be pickled: {error}") from None


def outcome_of_error(key: CallKey, error: BaseException, classes: Sequence[type]) -> CallOutcome:
    """Return the outcome of a call that has raised an exception, even one that cannot be pickled."""
    shown = traceback.TracebackException.from_exception(error)
    shown.stack[:] = [frame for frame in shown.stack if not frame.filename.startswith(_TASKGRAPH)]
    pickled = b""
    with suppress(Exception):
        pickled = ResultPickler(classes).dumps(error)
    return CallOutcome(key, "raised", pickled, "".join(shown.format()))


def error_in(outcome: CallOutcome, name: str, classes: Sequence[type]) -> BaseException:
    """Return the exception for the future of a call that has not returned."""
    if outcome.kind == "crashed":
        return CallFailed(f"a call of {name} {outcome.text}")
    error: BaseException
    try:
        error = load_result(outcome.value, classes)
    except Exception:
        error = CallFailed(f"{name} raised an exception that cannot be pickled: {outcome.text.splitlines()[-1]}")
    error.__cause__ = RemoteTraceback(f"\n{outcome.text.rstrip()}")
    return error
