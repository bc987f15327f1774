"""xarray: compare its objects by their data, and not by what they create on first use or for each process.

Tested with 2026.9.
"""

from __future__ import annotations

from taskgraph.adapters import compare_by

compare_by("xarray.Variable", lambda one: (one.dims, one._data, one._attrs or None))
compare_by("xarray.DataArray", lambda one: (one.name, one.variable, one._coords))
compare_by("xarray.Dataset", lambda one: (one._variables, one._attrs or None))
compare_by("xarray.backends.CachingFileManager", lambda one: one._args)
compare_by("xarray.backends.locks.SerializableLock", lambda one: None)
compare_by("xarray.backends.locks.CombinedLock", lambda one: None)
