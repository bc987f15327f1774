"""cffi: the static variables of what it loads belong to the tasks."""

from __future__ import annotations

from taskgraph.loops.run.hints import hints
from taskgraph.state import patches
from taskgraph.state.patches import When

patches.TABLE[When.JOB]["cffi.FFI.dlopen"] = None
hints.loaders.append("cffi.FFI.dlopen")
hints.of_process.add("cffi")
