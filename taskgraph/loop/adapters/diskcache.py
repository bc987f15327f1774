"""DiskCache: its files belong to the process."""

from __future__ import annotations

from taskgraph.loop.state.origin import WITH_OWN_FILES

WITH_OWN_FILES.add("diskcache")
