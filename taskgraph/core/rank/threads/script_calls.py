"""Notice the number of threads that a script sets before its job.

The size of a pool cannot show a call that asks for the default, and the default depends on the launcher. So the usual
functions are watched from the import of taskgraph on. Other calls count if they leave a size that no default explains.
"""

from __future__ import annotations

import os
import sys
from functools import partial, wraps
from typing import Any

from threadpoolctl import threadpool_limits

from taskgraph.core.rank.threads.libraries import MODULES_WITH_POOLS, loaded_pools, resize
from taskgraph.core.rank.threads.limit import thread_limit
from taskgraph.core.system.after_import import after_import
from taskgraph.core.system.cores import count_cores
from taskgraph.core.system.thread_variables import USUAL, count_in

_LEAST_BUILT_IN_LIMIT = 32
"""A pool of this size or more may have reached the limit with which its library was compiled."""

_calls: dict[object, int] = {}
"""The numbers that are in force, the newest last, by the module or the limiter that has set each."""


def count_of_script() -> int | None:
    """Return the number of threads that the script has set, or None."""
    if _calls:
        return next(reversed(_calls.values()))
    sizes = {pool.get_num_threads() for pool in loaded_pools().values()}
    sizes -= _defaults_at_import | _defaults() | thread_limit.used
    if sizes:
        sizes -= {count_cores(os.sched_getaffinity(0)), count_cores(range(os.cpu_count() or 1))}
    return min((size for size in sizes if size < _LEAST_BUILT_IN_LIMIT), default=None)


def _defaults() -> set[int | None]:
    return {os.cpu_count(), len(os.sched_getaffinity(0)), *(count_in(os.environ.get(name, "")) for name in USUAL)}


def _note(setter: object, count: Any) -> None:
    if thread_limit.count is None:  # otherwise the call is a task's, or our own
        _calls.pop(setter, None)
        if hasattr(count, "__index__") and count > 0:
            _calls[setter] = int(count)


def _watch_module(name: str) -> None:
    module: Any = sys.modules[name]
    if (original := getattr(module, "set_num_threads", None)) is None:
        return

    @wraps(original)
    def set_num_threads(count: int, /) -> None:
        original(count)
        _note(name, count)

    set_num_threads.__module__ = name  # where pickle finds it
    module.set_num_threads = set_num_threads
    if thread_limit.count is not None:  # a task has imported it
        resize(module, thread_limit.count)


def watch() -> None:
    """Wrap the functions that set a number of threads."""
    for name in MODULES_WITH_POOLS:
        after_import(name, partial(_watch_module, name))
    begin, end = threadpool_limits.__init__, threadpool_limits.restore_original_limits

    @wraps(begin)
    def limit(self: object, limits: Any = None, *args: Any, **options: Any) -> None:
        begin(self, limits, *args, **options)
        _note(self, max(filter(None, limits.values()), default=None) if isinstance(limits, dict) else limits)

    @wraps(end)
    def restore(self: object) -> None:
        end(self)
        _note(self, None)

    threadpool_limits.__init__ = limit
    threadpool_limits.restore_original_limits = threadpool_limits.unregister = restore


_defaults_at_import = _defaults()
