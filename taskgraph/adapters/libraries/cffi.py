"""cffi: the code before the loop loads its libraries again.

Tested with 2.1.
"""

from __future__ import annotations

from taskgraph.adapters import declare

declare("cffi.api.FFI", constant=True)
declare("cffi.api._make_ffi_library.<locals>.FFILibrary", constant=True)
