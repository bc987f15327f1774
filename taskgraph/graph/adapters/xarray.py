"""The arrays and data sets of xarray in reductions. xarray aligns labels, and drops those that one side lacks."""

from __future__ import annotations

from typing import Any

import numpy as np
import xarray as xr

from taskgraph.core.tasks.leaves import listed
from taskgraph.graph.adapters._labels import compare_indexes

TYPES = (xr.DataArray, xr.Dataset)


def compare_labels(left: Any, right: Any) -> tuple[str, str] | None:
    """Return None if two values have the same labels in any order, and otherwise a description of each."""
    names = f"a {type(left).__name__}", f"a {type(right).__name__}"
    if any(isinstance(value, xr.DataArray) and not value.dims for value in (left, right)):  # a number
        return None
    if isinstance(left, xr.Dataset) != isinstance(right, xr.Dataset):
        return names
    if isinstance(left, xr.Dataset) and left.keys() != right.keys():
        return f"{names[0]} of {listed(list(left))}", f"{names[1]} of {listed(list(right))}"
    for dimension in left.indexes.keys() & right.indexes.keys():
        difference = compare_indexes(left.indexes[dimension], right.indexes[dimension], f"{dimension} label")
        if difference is not None:
            return f"{names[0]} {difference[0]}", f"{names[1]} {difference[1]}"
    if dict(left.sizes) != dict(right.sizes):
        return f"{names[0]} with sizes {dict(left.sizes)}", f"{names[1]} with sizes {dict(right.sizes)}"
    return None


def extremum(ufunc: np.ufunc, left: Any, right: Any) -> Any:
    """Return the maximum or the minimum, label by label."""
    return ufunc(left, right)
