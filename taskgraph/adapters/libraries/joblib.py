"""joblib: its cache on disk belongs to the process.

Tested with 1.6.
"""

from __future__ import annotations

from taskgraph.adapters import declare_package

declare_package("joblib._store_backends", has_own_files=True)
