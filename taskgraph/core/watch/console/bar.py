"""Draw a progress bar in the last line of a terminal, also through the launcher's pipe."""

from __future__ import annotations

import os
from typing import TextIO

from rich.console import Console
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn
from rich.text import Text

from taskgraph.ids import Epoch

CLEAR_TO_END = "\x1b[K"


class Bar:
    """A progress bar on a stream that leads to a terminal. The stream itself may be a pipe.

    rich only renders the bar; its live display is not used. The live display hides the cursor, and a killed rank would
    leave it hidden. It also moves the cursor up, which garbles the output when other ranks print to the same terminal.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._console = Console(file=stream, force_terminal=True, highlight=False)
        self._picture = Progress(
            TextColumn("{task.description}", markup=False),
            BarColumn(bar_width=20),
            MofNCompleteColumn(),
            console=self._console,
            auto_refresh=False,
        )
        self._line = self._picture.add_task("", total=None)

    def draw(self, name: str, epoch: Epoch, epochs: int | None, figures: str) -> None:
        """Replace the bar that was drawn before, in a single write."""
        self._picture.tasks[0].total = epochs  # `update` would ignore None
        self._picture.update(self._line, description=name, completed=epoch)
        with self._console.capture() as captured:
            width = _width(self._stream) - 1  # some terminals wrap when the last column is used
            self._console.print(self._picture.get_renderable(), width=width, no_wrap=True, crop=True, end="")
        bar = captured.get().rstrip("\n")
        rest = Text(f" {figures}")  # not a column, since many logged numbers would squeeze the others out
        rest.truncate(max(width - Text.from_ansi(bar).cell_len, 1), overflow="ellipsis")
        self._stream.write(f"\r{bar}{rest.plain if len(rest) > 1 else ''}{CLEAR_TO_END}")
        self._stream.flush()

    def finish(self) -> None:
        """Keep the bar, and begin a new line."""
        self._stream.write("\n")
        self._stream.flush()


def _width(stream: TextIO) -> int:
    """Return the width of the terminal: the stream itself, else the terminal that the job was started from."""
    try:
        return os.get_terminal_size(stream.fileno()).columns or 80
    except (OSError, ValueError):
        pass
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY | os.O_CLOEXEC)
    except OSError:
        return 80
    try:
        return os.get_terminal_size(terminal).columns or 80
    except OSError:
        return 80
    finally:
        os.close(terminal)
