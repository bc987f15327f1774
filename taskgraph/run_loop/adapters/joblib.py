"""joblib: its pools belong to the process."""

from __future__ import annotations

from taskgraph.run_loop.hints import hints

hints.of_process.add("joblib")
