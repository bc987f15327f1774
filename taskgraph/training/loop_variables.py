"""The items at which the program's ``for`` loops stand when it starts a trainer. In a sweep, they name the trial."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from traceback import walk_stack
from types import FrameType

from taskgraph.core.system.invocation import without_scratch
from taskgraph.core.system.origin import is_of_program
from taskgraph.state.cpython.flow import variables_of_loops
from taskgraph.state.digest import checksum


def digest_of_loop_variables() -> int:
    """Return a digest of the variables of the loops around this call, in all of the program's functions."""
    return checksum([text for frame in _frames() for text in _texts_in(frame)])


def variables_of_callers() -> list[object]:
    """Return the values of the local and global variables of the program's functions around this call."""
    return [value for frame in _frames() for value in (*(_locals_of(frame) or {}).values(), *frame.f_globals.values())]


def _frames() -> Iterator[FrameType]:
    return (frame for frame, _ in walk_stack(sys._getframe()) if is_of_program(frame.f_globals.get("__name__")))


def _texts_in(frame: FrameType) -> Iterator[str]:
    names = variables_of_loops(frame.f_code, frame.f_lasti)
    if names and (values := _locals_of(frame)) is not None:
        for name in names:
            with suppress(Exception):  # the ``__repr__`` of the user's class may raise anything
                yield without_scratch(re.sub(r" at 0x[0-9a-f]+", "", repr(values.get(name))))


def _locals_of(frame: FrameType) -> dict[str, object] | None:
    # Before Python 3.13, a function's `f_locals` is a copy. It would keep a trial's model alive after the program has
    # deleted it, so it is cleared. But ``locals()`` returns the same dictionary, which the function may have kept.
    code = frame.f_code
    is_copy = sys.version_info < (3, 13) and code.co_flags & inspect.CO_OPTIMIZED
    if is_copy and {"locals", "vars"}.intersection(code.co_names):
        return None
    found = dict(values := frame.f_locals)
    if is_copy:
        values.clear()
    return found
