"""cffi: the static variables of what it loads belong to the tasks."""

from __future__ import annotations

from taskgraph.loop.run.hints import hints
from taskgraph.loop.state import patches
from taskgraph.loop.state.patches import When

patches.TABLE[When.JOB]["cffi.FFI.dlopen"] = None
hints.loaders.append("cffi.FFI.dlopen")
hints.of_process.add("cffi")
