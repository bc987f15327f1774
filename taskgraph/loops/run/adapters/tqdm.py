"""tqdm: its list of bars belongs to the process."""

from __future__ import annotations

from taskgraph.loops.run.hints import hints

hints.of_process.add("tqdm")
