"""Convert an exception that has reached the worker into the job's `Ending`.

The `Ending` holds the message, the exit status, and the place where the error occurred. Its traceback shows only the
user's frames, since taskgraph's own frames would not help the user to find the mistake.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from taskgraph.core.protocol.ending import Ending
from taskgraph.core.system.causes import Cause, fault_of
from taskgraph.errors import (
    CheckpointError,
    DeviceFailed,
    GraphError,
    Interrupted,
    ProtocolFault,
    TaskgraphError,
    TransportError,
)
from taskgraph.ids import Epoch, Rank, TaskId

_OURS = f"{Path(__file__).parents[2]}/"


def ending_of_error(error: BaseException, rank: Rank, task: TaskId | None, epoch: Epoch | None) -> Ending:
    """Return the `Ending` of a job in which `error` was raised by user code or by the validation of a graph.

    Parameters
    ----------
    task, epoch
        The task that was running, and its epoch. Values in the error itself take precedence.
    """
    details = users_traceback(error)
    with suppress(Exception):  # the message of an error may be unreadable
        if not isinstance(error, DeviceFailed) and fault_of(error) is Cause.DEVICE:
            error = DeviceFailed(error)
    channel: str | None = None
    message = describe_error(error)
    status = 1
    if isinstance(error, GraphError):
        task = error.task if error.task is not None else task
        epoch = error.epoch if error.epoch is not None else epoch
        channel = str(error.channel) if error.channel is not None else None
    if isinstance(error, ProtocolFault):  # the task that happened to be running is not to blame
        return Ending(status=status, message=str(error), lost=True, rank=rank)
    if isinstance(error, SystemExit):
        code = error.code
        message = f"the program called sys.exit({code!r})" if isinstance(code, int | str | None) else message
        status = code if isinstance(code, int) and 0 < code < 256 else 1
    return Ending(
        status=status,
        message=message,
        details=details,
        lost=isinstance(error, CheckpointError | TransportError | Interrupted),  # a relaunch may cure these errors
        is_of_device=isinstance(error, DeviceFailed),
        rank=rank,
        task=task,
        epoch=epoch,
        channel=channel,
    )


def describe_error(error: BaseException) -> str:
    """Return the message of `error`. This never raises, even if the user's `__str__` does."""
    name = type(error).__name__
    try:
        text = str(error)
    except Exception as unsaid:
        return f"{name}, whose message cannot be read: {type(unsaid).__name__} in __str__"
    if isinstance(error, TaskgraphError):
        return text
    if _is_dead_rank_error(error):
        return (
            f"{text}: a rank has died, and the program, or a library that it uses, has called MPI on a communicator "
            "that still contains this rank. Send data through channels, which survive a death, or continue with the "
            "communicator that Shrink() returns"
        )
    return f"{name}: {text}" if text else name


def _is_dead_rank_error(error: BaseException) -> bool:
    """Return True if MPI refused a call of user code because a rank has died."""
    mpi: Any = sys.modules.get("mpi4py.MPI")  # if it is not imported, no code raises its errors
    if mpi is None or not isinstance(error, mpi.Exception):
        return False
    return error.Get_error_class() in (mpi.ERR_PROC_FAILED, mpi.ERR_PROC_FAILED_PENDING, mpi.ERR_REVOKED)


def users_traceback(error: BaseException) -> str:
    """Return the traceback without frames of taskgraph. Empty if no frame of user code remains."""
    try:
        shown = traceback.TracebackException.from_exception(error)
        users = [_without_ours(one) for one in _chain(shown)]
        return "".join(shown.format()) if any(users) else ""
    except Exception:  # an exception class of the user may raise errors itself
        frames = [frame for frame in traceback.extract_tb(error.__traceback__) if not _is_ours(frame)]
        return "".join(
            ["Traceback (most recent call last):\n", *traceback.format_list(frames), describe_error(error), "\n"]
        )


def _chain(shown: traceback.TracebackException) -> Iterator[traceback.TracebackException]:
    """Yield an error, its causes and contexts, and the members of exception groups."""
    yield shown
    context = None if shown.__suppress_context__ else shown.__context__
    for other in (shown.__cause__, context, *(shown.exceptions or ())):
        if other is not None:
            yield from _chain(other)


def _without_ours(shown: traceback.TracebackException) -> bool:
    """Remove the frames of taskgraph. Return True if any frame remains."""
    users = [frame for frame in shown.stack if not _is_ours(frame)]
    shown.stack = traceback.StackSummary.from_list(users)
    return bool(users)


def _is_ours(frame: traceback.FrameSummary) -> bool:
    return frame.filename.startswith((_OURS, "taskgraph/_native/"))  # the second prefix matches compiled code
