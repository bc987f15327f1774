"""Test each use of CPython's internals first, so that an unsupported Python gives an error and not a wrong result.

taskgraph relies on details that any release of Python may change, such as bytecode and the layout of sets. Each such
feature is declared as an `Internal` with a small self-test, which runs once, when the feature is first needed.
"""

from __future__ import annotations

import platform
from collections.abc import Callable
from functools import cached_property

from taskgraph.data_classes import dataclass
from taskgraph.errors import UsageError


@dataclass(frozen=True)
class Internal:
    """A feature of taskgraph that relies on behavior that Python does not guarantee.

    Attributes
    ----------
    name
        Describes the feature, in words that complete "taskgraph cannot ...".
    instead
        The workaround that the error message suggests.
    trial
        The self-test. It uses the feature once, and returns whether the result is right. Any exception counts as a
        failure.
    """

    name: str
    instead: str
    trial: Callable[[], bool]

    @cached_property
    def failure(self) -> str | None:
        """A message that says why the feature does not work on this Python, or None if it works."""
        try:
            if self.trial():
                return None
            found = "a wrong result"
        except Exception as error:
            found = f"{type(error).__name__}: {error}"
        return f"taskgraph cannot {self.name} on Python {platform.python_version()} (its test gave {found})"

    def require(self) -> None:
        """Raise `UsageError` unless the feature works on this Python."""
        if self.failure:
            raise UsageError(f"{self.failure}: {self.instead}, or use Python 3.11 to 3.15")
