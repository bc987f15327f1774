"""Give each task its own of the objects that libraries hold for a program, such as open figures, and keep them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from taskgraph.state.adapter import libraries

Holdings = dict[str, Any]
"""The container of each `taskgraph.state.adapter.Holding`, by its name."""


def take() -> Holdings:
    """Return the containers that the libraries have now."""
    return {name: one.take() for name, one in libraries.holdings.items()}


def switch_to(holdings: Holdings) -> None:
    """Let the libraries have these containers."""
    for name, one in libraries.holdings.items():
        one.switch_to(holdings.get(name))


def variables() -> dict[str, object]:
    """Return the objects as variables of the loop. No other variable has such a name."""
    return {name: objects for name, one in libraries.holdings.items() if (objects := one.objects())}


def restore(saved: Mapping[str, Any]) -> None:
    """Let the libraries hold the objects among some restored variables."""
    for name, one in libraries.holdings.items():
        one.restore(saved.get(name, {}))
