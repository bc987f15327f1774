"""Detect the thread count that a script sets before its job starts.

The size of a thread pool is not enough to tell. If the script asks for a count that equals the default, the pool looks
untouched, and the default depends on the launcher. So the usual functions for setting the count are wrapped when
taskgraph is imported. A count that was set in another way is detected only if it differs from every possible default.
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
"""Pool sizes from this value up are ignored, since they may just be the maximum that a library was compiled with."""

_calls: dict[object, int] = {}
"""The thread counts in effect, newest last, keyed by the module name or `threadpool_limits` object that set each."""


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
    if thread_limit.count is None:  # during a job, the call comes from a task or from taskgraph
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

    set_num_threads.__module__ = name  # so that pickle finds the wrapper in that module
    module.set_num_threads = set_num_threads
    if thread_limit.count is not None:  # a task has imported the module during a job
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
