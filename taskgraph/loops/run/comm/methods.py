"""The methods of `comm` that mpi4py does not have: the protected loop, and side effects that are safe in it.

A failure rolls a task back and repeats some of its steps (the iterations of its loop). So taskgraph has to know the
loop, which the program marks with ``comm.steps``. Output must not be repeated with the steps, so ``comm.on_commit``,
``comm.log`` and ``comm.open`` pass it through taskgraph.
"""

from __future__ import annotations

import operator
import os
import sys
import types
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, SupportsFloat

from taskgraph.errors import UsageError
from taskgraph.loops.run.logs import LogFile
from taskgraph.loops.variables.loop_frame import loop_frame
from taskgraph.state.cpython.flow import name_of_loop

if TYPE_CHECKING:
    from taskgraph.loops.run.steps import TaskSteps


class TaskServices(Protocol):
    """The methods of a task that `ProgramMethods` calls."""

    def begin_steps(self, steps: StepRange, frame: types.FrameType) -> TaskSteps:
        """Return the iterator for a loop over `steps` that runs in `frame`."""

    def on_commit(
        self, function: Callable[..., object], arguments: tuple[Any, ...], keywords: Mapping[str, Any]
    ) -> None:
        """Call `function` once the current step can no longer be rolled back."""

    def log_numbers(self, numbers: dict[str, SupportsFloat]) -> None:
        """Record numbers for the current step."""

    def open_log(self, path: str, *, append: bool) -> None:
        """Open a file for ``comm.open``. The file is truncated unless `append` is true."""

    def write_log(self, path: str, data: bytes) -> None:
        """Append to a file."""

    def tell_log(self, path: str) -> int:
        """Return the size that a file will have once the buffered data is written."""

    def close_log(self, path: str) -> None:
        """Close a file."""


class StepRange:
    """The result of ``comm.steps(n)``. Like a `range`, it can be stored in a variable and used by several loops.

    Attributes
    ----------
    start, stop
        The bounds, as for `range`. `stop` is None for an endless loop.
    label
        The name that the progress display shows for the loop.
    name
        Identifies the call of ``comm.steps`` within its function, as in ``"loop 1 of 2 in main"``.
    """

    def __init__(self, comm: ProgramMethods, start: int, stop: int | None, label: str, frame: types.FrameType) -> None:
        self._comm = comm
        self.start, self.stop, self.label = start, stop, label
        self.name = name_of_loop(frame.f_code, frame.f_lasti)
        self._line = frame.f_lineno

    def __iter__(self) -> Iterator[int]:
        frame = loop_frame(sys._getframe(1))
        if frame is None:  # the caller is not a `for` loop, so let `__next__` raise its error
            return next(self)
        return self._comm._services.begin_steps(self, frame)

    def __next__(self) -> NoReturn:
        raise UsageError(
            f"line {self._line}: comm.steps must be used directly, as in `for step in comm.steps(n)`: the position of "
            "an enclosing enumerate, zip, comprehension or generator would be lost in a failure"
        )

    def __len__(self) -> int:
        if self.stop is None:
            raise TypeError("comm.steps() without a number is endless, so it has no length")
        return max(0, self.stop - self.start)


class ProgramMethods:
    """The methods of `comm` that concern the task as a whole, and so behave the same on all of its communicators."""

    _services: TaskServices

    def steps(self, *bounds: int | None, label: str = "") -> StepRange:
        """Iterate over the step numbers of a loop that survives failures.

        Write ``for step in comm.steps(n)`` instead of ``for step in range(n)``. When a process dies, another one takes
        over its tasks. It restores everything that the loop can reach, and continues at the start of a step.

        Parameters
        ----------
        *bounds
            As for `range`: ``n``, or ``start, stop``. Without a number, or if the last one is None, the loop runs until
            the program leaves it.
        label
            A name for this loop, which the progress display shows.
        """
        start, stop = _start_and_stop(bounds)
        return StepRange(self, start, stop, label, sys._getframe(1))

    def state(self, **names: Any) -> types.SimpleNamespace:
        """Return a namespace with the given attributes, for programs that prefer to keep their state in one place.

        It is saved like any other object that the loop uses. The values are not copied.
        """
        return types.SimpleNamespace(**names)

    def on_commit(self, function: Callable[..., object], *arguments: Any, **keywords: Any) -> None:
        """Defer a call until this step can no longer be rolled back. Use it to print, write files or send messages.

        Steps are repeated after a failure, so a plain `print` may appear twice. Deferred calls run once, in order,
        usually within a second. A process failure repeats only the call that it interrupted. Losing a whole host may
        repeat the last second of calls, and losing all processes repeats those since the last checkpoint.

        Parameters
        ----------
        function
            The function to call. It must not use `comm`.
        *arguments, **keywords
            The function's arguments. They are copied immediately, including arrays. A bound method's object is copied
            too, so the method's changes to it are lost.

        Raises
        ------
        UsageError
            An argument cannot be copied, such as an open file.
        """
        self._services.on_commit(function, arguments, keywords)

    def log(self, /, **numbers: SupportsFloat) -> None:
        """Record numbers for this step, as in ``comm.log(loss=0.3)``. See `taskgraph.Context.log`.

        The numbers are logged with the count of finished steps as their epoch. Steps of inner loops are not counted.
        """
        self._services.log_numbers(numbers)

    def open(
        self, path: str | os.PathLike[str], mode: str = "w", encoding: str = "utf-8", newline: str | None = None
    ) -> LogFile:
        """Open a file for writing across steps, such as a log. Each line is written exactly once, despite failures.

        A step's output reaches the file once the step can no longer be rolled back, usually within a second.

        Parameters
        ----------
        path
            No other task or program may write to this file. If the program runs on several hosts, use a directory that
            they share.
        mode
            ``"w"`` truncates the file and ``"a"`` appends to it. ``"wb"`` and ``"ab"`` do the same for bytes.
        newline
            None or an empty string, as the `csv` module requires. Newlines are never translated.

        Raises
        ------
        UsageError
            Another task has opened the file, or `mode` is not supported.
        OSError
            The file cannot be written.
        """
        if mode not in ("w", "a", "wb", "ab"):
            raise UsageError(
                f"comm.open: mode={mode!r} is not 'w', 'a', 'wb' or 'ab': to read a file, use open within a step"
            )
        if newline:
            raise UsageError(f"comm.open: newline={newline!r} is not supported: write the line endings yourself")
        log = LogFile(self._services, os.path.abspath(path), None if "b" in mode else encoding)
        self._services.open_log(log.name, append="a" in mode)
        return log


def _start_and_stop(bounds: tuple[int | None, ...]) -> tuple[int, int | None]:
    """Convert the arguments of ``comm.steps`` to ``(start, stop)``. `stop` is None for an endless loop."""
    said = f"comm.steps({', '.join(map(repr, bounds))})"
    if len(bounds) > 2:
        raise UsageError(f"{said}: comm.steps has no step size: pass the number of steps, and multiply in the loop")
    start, stop = (0, *bounds) if len(bounds) == 1 else bounds or (0, None)
    try:
        return operator.index(start), None if stop is None else operator.index(stop)  # type: ignore[arg-type]
    except TypeError:
        raise UsageError(f"{said}: the number of steps has to be an integer") from None
