"""zarr: its own threads write the files of the task that runs."""

from __future__ import annotations

from taskgraph.loop.state.adapter import libraries

libraries.pools.append("zarr")
