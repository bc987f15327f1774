"""DiskCache: its files belong to the process."""

from __future__ import annotations

from taskgraph.adapters import declare_package

declare_package("diskcache", has_own_files=True)
