"""zarr: its own threads write the files of the task that runs."""

from __future__ import annotations

from taskgraph.loops.run.hints import hints

hints.pools.append("zarr")
