"""threadpoolctl: give each task its own limits on the thread pools of compiled libraries, such as BLAS.

The limits apply to the whole process, so one task's ``threadpool_limits`` would otherwise affect the other tasks there.
"""

from __future__ import annotations

from typing import Any

from taskgraph.core.rank.threads.limit import thread_limit
from taskgraph.loops.run.hints import Accessors, hints


def _limits(module: Any, setter: Any) -> Accessors:
    """Return a getter and a setter for the sizes of all thread pools, as a dict keyed by each library's path."""
    pools = {one.filepath: one for one in module.ThreadpoolController().lib_controllers}

    def assign(sizes: dict[str, int]) -> None:
        for path in pools.keys() & sizes.keys():
            thread_limit.set_own_size(pools[path], sizes[path])

    return lambda: {path: thread_limit.own_size(pool) for path, pool in pools.items()}, assign


hints.options["threadpoolctl.threadpool_limits"] = _limits
hints.of_process.add("threadpoolctl")
