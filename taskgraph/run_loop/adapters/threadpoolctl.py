"""threadpoolctl: each task has its own limits for the threads of compiled libraries."""

from __future__ import annotations

from typing import Any

from taskgraph.run_loop.hints import Accessors, hints


def _limits(module: Any, setter: Any) -> Accessors:
    pools = {one.filepath: one for one in module.ThreadpoolController().lib_controllers}
    return (
        lambda: {path: one.num_threads for path, one in pools.items()},
        lambda numbers: [pools[path].set_num_threads(numbers[path]) for path in pools.keys() & numbers.keys()],
    )


hints.options["threadpoolctl.threadpool_limits"] = _limits
hints.of_process.add("threadpoolctl")
