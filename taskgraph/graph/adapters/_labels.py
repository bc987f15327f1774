"""Compare two indexes of pandas, which xarray uses too."""

from __future__ import annotations

from typing import Any

from taskgraph.core.tasks.leaves import listed


def compare_indexes(left: Any, right: Any, kind: str) -> tuple[str, str] | None:
    """Return None if the indexes match label by label, and otherwise words for each, such as "with the label 3"."""
    if left.equals(right):
        return None
    if only_left := left.difference(right, sort=False).tolist():
        return f"with the {kind} {listed(only_left)}", "without it"
    if only_right := right.difference(left, sort=False).tolist():
        return f"without the {kind} {listed(only_right)}", "that has it"
    if left.has_duplicates or right.has_duplicates:  # alignment would pair each of them with each
        return f"with the {kind}s {listed(left.tolist())}", f"with {listed(right.tolist())}, of which some are repeated"
    return None
