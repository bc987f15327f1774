"""SciPy: the factors of a sparse matrix never change, and cannot be pickled. Solvers sort a matrix in place.

Tested with 1.17.
"""

from __future__ import annotations

import copy
from typing import Any

from taskgraph.adapters import NormalForm, declare, declare_package


def _is_sortable(cls: type) -> bool:
    return str(cls.__module__).startswith("scipy.sparse") and hasattr(cls, "sum_duplicates")


def _sort(matrix: Any) -> None:
    matrix.sum_duplicates()


def _sorted(matrix: Any) -> Any:
    if copy.copy(matrix).has_canonical_format:  # a matrix remembers the answer, and takes other paths once it knows
        return matrix
    _sort(matrix := copy.deepcopy(matrix))  # `copy` may choose another type for the indices
    return matrix


declare("builtins.SuperLU", constant=True, made_by="scipy.sparse.linalg._dsolve._superlu.gstrf")

declare_package("scipy", restores_in_place=True, normal_form=NormalForm(_is_sortable, _sorted, _sort))
