"""Draw a progress bar in the last line of a terminal, also through the launcher's pipe."""

from __future__ import annotations

import os
import unicodedata
from typing import TextIO

from taskgraph.core.record.words import printable
from taskgraph.ids import Epoch

CLEAR_TO_END = "\x1b[K"
_CELLS = 20


class Bar:
    """A progress bar on a stream that leads to a terminal. The stream itself may be a pipe.

    It does not use rich, because it runs in the program's process: importing `rich.style` draws from the global
    generator of `random`, which would change the program's numbers. It never hides the cursor, which a killed rank
    would leave hidden, and never moves it up, which garbles the output when other ranks print to the same terminal.
    """

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        encoding = getattr(stream, "encoding", None) or "utf-8"
        self._full, self._empty = "█░" if encoding.lower().startswith("utf") else "#-"

    def draw(self, name: str, epoch: Epoch, epochs: int | None, figures: str) -> None:
        """Replace the bar that was drawn before, in a single write."""
        if epochs is None:
            count = f"{epoch}/?"
        else:
            full = min(_CELLS * max(epoch, 0) // epochs, _CELLS) if epochs else _CELLS
            count = f"{self._full * full}{self._empty * (_CELLS - full)} {epoch:{len(str(epochs))}}/{epochs}"
        width = _width(self._stream) - 1  # some terminals wrap when the last column is used
        name = _shortened(printable(name), width - len(f" {count} ..."))  # the figures give way first, then the name
        line = " ".join(filter(None, [name, count, printable(figures)]))
        self._stream.write(f"\r{_shortened(line, width)}{CLEAR_TO_END}")
        self._stream.flush()

    def finish(self) -> None:
        """Keep the bar, and begin a new line."""
        self._stream.write("\n")
        self._stream.flush()


def _shortened(text: str, width: int) -> str:
    """Return as much of a text as fits into a number of columns."""
    columns = [1 + (unicodedata.east_asian_width(letter) in "WF") for letter in text]
    if sum(columns) <= width:
        return text
    while columns and sum(columns) > width - 3:
        columns.pop()
    return text[: len(columns)] + "..."[: max(width, 0)]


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
