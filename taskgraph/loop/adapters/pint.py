"""Pint: an unpickled quantity belongs to the registry of the application, and not to its own.

Tested with 0.25.
"""

from __future__ import annotations

from taskgraph.loop.state.adapter import Adapter, adapt
from taskgraph.loop.state.pickling import CannotCopy, is_copied_as_another_class
from taskgraph.loop.state.walk import TEACH


def _reduce(value: object, is_state: bool) -> None:
    if is_copied_as_another_class(value):
        raise CannotCopy(
            f"its copies are of another class than this {type(value).__name__}. Make the registry at module level, "
            f"and give it to pint.set_application_registry. {TEACH}"
        )


adapt(lambda cls: str(cls.__module__).partition(".")[0] == "pint", Adapter(reduce=_reduce))
