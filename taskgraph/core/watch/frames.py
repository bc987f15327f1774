"""Read from the frames of another thread in which line of the program it is, and whether it waits for other ranks.

The MPI calls of a program are invisible to the engine, and MPI waits by polling, so a rank that waits looks as busy as
one that computes. What tells them apart is the name of the function that the innermost frame calls. No variable of a
frame is read: that would change it.
"""

from __future__ import annotations

import dis
import os
import sys
import sysconfig
import threading
from bisect import bisect_right
from collections.abc import Mapping
from contextlib import suppress
from functools import cache, lru_cache
from pathlib import Path
from types import CodeType, FrameType

from taskgraph._native.state.interpreter import current_frames, stack_of
from taskgraph.core.protocol.blocking_calls import BACKWARD, blocks

_NAMES = ("LOAD_FAST", "LOAD_NAME", "LOAD_GLOBAL", "LOAD_DEREF", "LOAD_ATTR", "LOAD_METHOD")
_NOT_OF_PROGRAM = (f"{Path(__file__).parents[2]}{os.sep}", sysconfig.get_path("stdlib"), "<frozen")


def other_frames() -> Mapping[int, FrameType]:
    """Return the innermost frame of each other thread."""
    frames = current_frames()
    del frames[threading.get_ident()]  # else all frames would be in a cycle, and keep their arrays alive
    return frames


def line_of(frame: FrameType | None) -> str:
    """Return the innermost line of the program on a stack, such as ``heat.py:41``; else an empty string."""
    frame = _of_program(frame)
    return "" if frame is None else f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"


def awaited_call(frame: FrameType, native_id: int | None = None) -> str | None:
    """Return the call in which a thread waits for other ranks, as the program names it. None: it is in no such call.

    Parameters
    ----------
    native_id
        The kernel's number of the thread.
    """
    *owners, name = _callee(frame) or ("",)
    is_waiting = _is_asleep(native_id) and not _uses_gpu() if name == BACKWARD else blocks(name, owners)
    if not is_waiting:
        return None
    return (_callee(_of_program(frame) or frame) or (name,))[-1]


def _of_program(innermost: FrameType | None) -> FrameType | None:
    """Return the innermost frame of the program. If that is installed like a library: the outermost one."""
    outermost = None
    for frame in stack_of(innermost):
        file = frame.f_code.co_filename
        if not _is_installed(file):
            return frame
        if "-packages" in file and not file.startswith(_NOT_OF_PROGRAM[0]):
            outermost = frame
    return outermost


@cache
def _is_installed(file: str) -> bool:
    return file.startswith(_NOT_OF_PROGRAM) or "-packages" in file


def _callee(frame: FrameType) -> tuple[str, ...]:
    """Return the names in what a frame calls now, such as ``("self", "comm", "recv")``; none if it calls nothing."""
    offsets, callees = _calls(frame.f_code)
    return callees[max(bisect_right(offsets, frame.f_lasti) - 1, 0)]


@lru_cache(256)
def _calls(code: CodeType) -> tuple[list[int], list[tuple[str, ...]]]:
    """Return the offset of each instruction, and the names that it calls.

    In the source a call begins where the expression for its function does, and its arguments begin later.
    """
    names: dict[tuple[int | None, int | None], tuple[str, ...]] = {}
    offsets, callees = [], []
    for one in dis.get_instructions(code):
        start = (None, None) if one.positions is None else (one.positions.lineno, one.positions.col_offset)
        if one.opname.startswith(_NAMES) and start[1] is not None:
            names[start] = (*names.get(start, ()), one.argval if isinstance(one.argval, str) else one.argval[0])
        offsets.append(one.offset)
        callees.append(names.get(start, ()) if one.opname.startswith(("CALL", "PRECALL")) else ())
    return offsets, callees


def _is_asleep(native_id: int | None) -> bool:
    with suppress(OSError):
        return Path(f"/proc/self/task/{native_id}/stat").read_bytes().rpartition(b")")[2].startswith(b" S")
    return False


def _uses_gpu() -> bool:
    """Return True if PyTorch may compute elsewhere while its thread sleeps."""
    return bool(getattr(sys.modules.get("torch.cuda"), "_initialized", False))
