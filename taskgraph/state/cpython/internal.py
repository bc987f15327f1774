"""Test what rests on the internals of CPython before its use: a new Python gets a refusal, and no wrong result."""

from __future__ import annotations

import platform
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property

from taskgraph.errors import UsageError


@dataclass(frozen=True)
class Internal:
    """Something that taskgraph does although Python does not promise that it works.

    Attributes
    ----------
    name
        What it is, to complete "taskgraph cannot ...".
    instead
        What a program can do without it.
    trial
        Does it once, and returns whether the result is right. It may also raise anything.
    """

    name: str
    instead: str
    trial: Callable[[], bool]

    @cached_property
    def failure(self) -> str | None:
        """Why it does not work on this Python, or None."""
        try:
            if self.trial():
                return None
            found = "a wrong result"
        except Exception as error:
            found = f"{type(error).__name__}: {error}"
        return f"taskgraph cannot {self.name} on Python {platform.python_version()} (its test gave {found})"

    def require(self) -> None:
        """Raise `UsageError` unless it works."""
        if self.failure:
            raise UsageError(f"{self.failure}: {self.instead}, or use Python 3.11 to 3.14")
