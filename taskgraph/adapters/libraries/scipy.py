"""SciPy: the factors of a sparse matrix never change, and cannot be pickled.

Tested with 1.17.
"""

from __future__ import annotations

from taskgraph.adapters import declare, declare_package

declare("builtins.SuperLU", constant=True, made_by="scipy.sparse.linalg._dsolve._superlu.gstrf")

declare_package("scipy", restores_in_place=True)
