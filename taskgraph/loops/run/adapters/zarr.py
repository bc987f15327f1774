"""zarr: attribute the file operations of its background threads to the running task.

When a failure restarts a task's function, its setup code (the code before the loop) must not overwrite existing files.
That protection applies per thread, and zarr writes from threads of its own, so they have to be included by name.
"""

from __future__ import annotations

from taskgraph.loops.run.hints import hints

hints.pools.append("zarr")
