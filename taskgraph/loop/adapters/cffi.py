"""cffi: the static variables of what it loads belong to the tasks. The restarted function loads it again."""

from __future__ import annotations

from taskgraph.loop.state import patches
from taskgraph.loop.state.adapter import Adapter, adapt, libraries
from taskgraph.loop.state.kinds import AS_IT_IS
from taskgraph.loop.state.patches import When

adapt("cffi.api.FFI", Adapter(AS_IT_IS))
adapt("cffi.api._make_ffi_library.<locals>.FFILibrary", Adapter(AS_IT_IS))

patches.TABLE[When.JOB]["cffi.FFI.dlopen"] = None
libraries.loaders.append("cffi.FFI.dlopen")
libraries.of_process.add("cffi")
