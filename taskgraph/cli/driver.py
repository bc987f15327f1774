"""Split a command line: options of taskgraph come first, then the driver and its own arguments."""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence
from typing import ClassVar

import click

_PYTHON = re.compile(r"(.*/)?python[\d.]*")


class DriverCommand(click.Command):
    """A command that puts the driver and its arguments into ``obj`` of its context."""

    marks: ClassVar[Collection[str]] = ()
    """Words other than a Python file that begin the driver's part."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Split off the driver and its arguments, then parse the rest."""
        options, ctx.obj = split(args, self.marks)
        return super().parse_args(ctx, options)


def split(words: Sequence[str], marks: Collection[str] = ()) -> tuple[list[str], list[str]]:
    """Return the options, and the driver with its arguments.

    The driver begins with the first Python file, or with the first word in `marks` if that comes earlier. As in a
    command for ``mpirun``, ``python`` and its options may come before it. This ``python`` is left out.
    """
    # An option or an exported variable may name a Python file or an interpreter too.
    plain = [at for at, word in enumerate(words) if not word.startswith("-") and list(words[at - 1 : at]) != ["-x"]]
    starts = (at for at, word in enumerate(words) if word in marks or (at in plain and word.endswith(".py")))
    at = next(starts, len(words))
    for interpreter, word in enumerate(words[:at]):
        if interpreter in plain and _PYTHON.fullmatch(word):
            return list(words[:interpreter]), list(words[interpreter + 1 :])
    return list(words[:at]), list(words[at:])
