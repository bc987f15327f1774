"""scikit-learn: its compiled objects are restored in place.

Tested with 1.9.
"""

from __future__ import annotations

from taskgraph.adapters import declare_package

declare_package("sklearn", restores_in_place=True)
