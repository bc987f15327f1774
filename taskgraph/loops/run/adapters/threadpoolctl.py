"""threadpoolctl: each task has its own limits for the threads of compiled libraries."""

from __future__ import annotations

from typing import Any

from taskgraph.core.rank.threads.limit import thread_limit
from taskgraph.loops.run.hints import Accessors, hints


def _limits(module: Any, setter: Any) -> Accessors:
    pools = {one.filepath: one for one in module.ThreadpoolController().lib_controllers}

    def assign(sizes: dict[str, int]) -> None:
        for path in pools.keys() & sizes.keys():
            thread_limit.set_own_size(pools[path], sizes[path])

    return lambda: {path: thread_limit.own_size(pool) for path, pool in pools.items()}, assign


hints.options["threadpoolctl.threadpool_limits"] = _limits
hints.of_process.add("threadpoolctl")
