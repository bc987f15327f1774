"""Series and data frames in reductions. pandas aligns labels, and fills in NaN where one side lacks a label."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd

from taskgraph.graph.adapters._labels import compare_indexes

TYPES = (pd.Series, pd.DataFrame)


def compare_labels(left: Any, right: Any) -> tuple[str, str] | None:
    """Return None if two values have the same labels in any order, and otherwise a description of each."""
    names = f"a {type(left).__name__}", f"a {type(right).__name__}"
    if left.ndim != right.ndim:
        return names
    for kind, left_index, right_index in zip(("label", "column"), left.axes, right.axes, strict=False):
        if (difference := compare_indexes(left_index, right_index, kind)) is not None:
            return f"{names[0]} {difference[0]}", f"{names[1]} {difference[1]}"
    return None


def extremum(ufunc: np.ufunc, left: Any, right: Any) -> Any:
    """Return the maximum or the minimum, label by label."""
    return ufunc(left, right)
