"""joblib: its pools and its cache on disk belong to the process."""

from __future__ import annotations

from taskgraph.loop.state.adapter import libraries
from taskgraph.loop.state.origin import WITH_OWN_FILES

libraries.of_process.add("joblib")
WITH_OWN_FILES.add("joblib._store_backends")
