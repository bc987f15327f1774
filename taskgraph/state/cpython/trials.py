"""Test the CPython internals that every loop needs: reading bytecode, and swapping the contents of two objects.

`taskgraph.run` and `taskgraph.steps` call `require_loops` first, so that they fail early on an unsupported Python.
"""

from __future__ import annotations

import sys
from typing import Any

from taskgraph._native.state.interpreter import exchange
from taskgraph.state.cpython import flow, names
from taskgraph.state.cpython.internal import Internal
from taskgraph.state.cpython.use import use_of

# The sample is a string, so that no tool can rewrite its code and change the expected results.
_SAMPLE = """
def sample(owner, steps):
    unread, total = 1, start
    for step in steps:
        if step:
            break
        total = total + owner[step]
        owner.last = total
    owner.last = 7
    return total
"""


class _Steps:
    """An endless iterator that records the bytecode offsets at which its caller calls `__iter__` and `__next__`."""

    def __init__(self, offsets: list[int]) -> None:
        self._offsets = offsets

    def __iter__(self) -> _Steps:
        self._offsets.append(sys._getframe(1).f_lasti)
        return self

    def __next__(self) -> int:
        self._offsets.append(sys._getframe(1).f_lasti)
        return 1


def _reads_bytecode() -> bool:
    made: dict[str, Any] = {"start": 0}
    exec(_SAMPLE, made)
    code, offsets = made["sample"].__code__, list[int]()
    made["sample"](_Steps([]), _Steps(offsets))
    begin, head = offsets
    return (
        flow.is_loop(code, begin)
        and flow.live_after(code, head) == {"owner", "total"}
        and flow.assigned_after(code, head) == {"step", "total"}
        and flow.iterated_over(code, head) == ("steps",)
        and not flow.may_be_left_otherwise(code, head)
        and names.changed_argument(code) == "owner.last"
        and 7 in names.constants_loaded(code)
        and list(names.globals_read(code)) == [("start", None)]
        and use_of(code).assigned == {"last"}
        and not use_of(code).changes_items
    )


def _exchanges() -> bool:
    pairs: list[Any] = [({1: 2}, {"a": 3, "b": 4}), ([1], [2, 3]), (iter((1,)), iter((2, 3)))]
    for first, second in pairs:
        exchange(first, second)
    return [[list(one) for one in pair] for pair in pairs] == [[["a", "b"], [1]], [[2, 3], [1]], [[2, 3], [1]]]


BYTECODE = Internal("read the bytecode of a loop", "write a graph program", _reads_bytecode)
EXCHANGE = Internal("restore the containers of a loop", "write a graph program", _exchanges)


def require_loops() -> None:
    """Raise `UsageError` unless loops can be protected on this Python."""
    BYTECODE.require()
    EXCHANGE.require()
