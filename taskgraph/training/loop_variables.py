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
    frames = (frame for frame, _ in walk_stack(sys._getframe()) if is_of_program(frame.f_globals.get("__name__")))
    return checksum([text for frame in frames for text in _texts_in(frame)])


def _texts_in(frame: FrameType) -> Iterator[str]:
    # Before Python 3.13, a function's `f_locals` is a copy. It would keep a trial's model alive after the program has
    # deleted it, so it is cleared. But ``locals()`` returns the same dictionary, which the function may have kept.
    code = frame.f_code
    is_copy = sys.version_info < (3, 13) and code.co_flags & inspect.CO_OPTIMIZED
    names = variables_of_loops(code, frame.f_lasti)
    if not names or (is_copy and {"locals", "vars"}.intersection(code.co_names)):
        return
    values = frame.f_locals
    for name in names:
        with suppress(Exception):  # the ``__repr__`` of the user's class may raise anything
            yield without_scratch(re.sub(r" at 0x[0-9a-f]+", "", repr(values.get(name))))
    if is_copy:
        values.clear()
