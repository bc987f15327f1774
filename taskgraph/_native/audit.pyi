"""Tell one function of Python about the audit events that concern files."""

from collections.abc import Callable
from typing import Any

def listen(function: Callable[[str, tuple[Any, ...]], object]) -> None:
    """From now on call ``function(event, arguments)`` for these events, in place of an earlier function."""
