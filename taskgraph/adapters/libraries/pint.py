"""Pint: an unpickled quantity belongs to the registry of the application, and not to its own.

Tested with 0.25.
"""

from __future__ import annotations

from taskgraph.adapters import CannotCopy, declare


def _reduce(value: object) -> None:
    made = value.__reduce__() if hasattr(type(value), "_REGISTRY") else None
    if isinstance(made, tuple) and type(made[0](*made[1])) is not type(value):
        raise CannotCopy(
            f"a copy of this {type(value).__name__} would have a different class. Create the registry at module level, "
            "and pass it to pint.set_application_registry"
        )


declare(lambda cls: str(cls.__module__).partition(".")[0] == "pint", reduce=_reduce)
