"""Apply the job's thread count to all numeric libraries of this process.

Libraries that are already loaded have their thread pools resized. Libraries that are loaded later read the count from
environment variables. The previous settings are restored when the job ends.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from importlib.machinery import ExtensionFileLoader
from types import ModuleType

from taskgraph.core.rank.threads.libraries import Pool, is_per_thread, loaded_pools, resize
from taskgraph.core.system.launcher import usable_cpus
from taskgraph.core.system.thread_variables import OPENMP, USUAL


class ThreadLimit:
    """The number of threads that the running job has set.

    Attributes
    ----------
    count
        The number of threads, or None while no job has set one.
    used
        The counts of all jobs so far. A library that was loaded during a job keeps that job's count afterwards.
    """

    def __init__(self) -> None:
        self.count: int | None = None
        self.used: set[int] = set()
        self._pools: dict[str, Pool] = {}

    @contextmanager
    def applied(self, count: int) -> Iterator[None]:
        """Use `count` threads within this context."""
        with ExitStack() as undo:
            undo.callback(setattr, self, "count", self.count)
            self.count, self._pools = count, loaded_pools()
            self.used.add(count)
            if count > len(os.sched_getaffinity(0)):
                undo.enter_context(_unbound())
            # OpenBLAS caps the count from its environment variable at the number of CPUs. If there are still too few
            # CPUs, libraries that are loaded later must be resized explicitly.
            if count > len(os.sched_getaffinity(0)):
                undo.enter_context(_after_each_extension(self.resize_new))
            sizes = [(pool, pool.get_num_threads()) for pool in self._pools.values()]
            undo.enter_context(_exported(count))
            for pool, size in sizes:
                undo.callback(resize, pool, size)
                resize(pool, count)
            yield

    def resize_new(self) -> None:
        """Apply the count to newly loaded pools. Known pools are left alone, since a task may have resized them."""
        if self.count is not None:
            known, self._pools = self._pools, loaded_pools()
            for name in self._pools.keys() - known.keys():
                resize(self._pools[name], self.count)

    def enter_thread(self) -> None:
        """Apply the count in the calling thread. A new thread calls this, since some pool sizes are per thread."""
        if self.count is not None:
            for pool in filter(is_per_thread, self._pools.values()):
                resize(pool, self.count)

    def own_size(self, pool: Pool) -> int:
        """Return the size that a task has set for `pool`, or 0 if the pool has the job's thread count."""
        size = pool.get_num_threads()
        return 0 if self.count in (None, size) else size

    def set_own_size(self, pool: Pool, size: int) -> None:
        """Restore the size of `pool` from `size`, a result of `own_size`."""
        if count := size or self.count:
            resize(pool, count)


thread_limit = ThreadLimit()


@contextmanager
def _unbound() -> Iterator[None]:
    """Temporarily lift the launcher's CPU binding. A pool's threads busy-wait, so they are very slow on one core."""

    def bind(cpus: set[int]) -> None:
        for thread in os.listdir("/proc/self/task"):
            with suppress(OSError):  # it has ended
                os.sched_setaffinity(int(thread), cpus)

    before = os.sched_getaffinity(0)
    bind(usable_cpus())
    try:
        yield
    finally:
        bind(before)


@contextmanager
def _exported(count: int) -> Iterator[None]:
    """Temporarily set the environment variables for the thread count, so that only compiled code sees them.

    `os.environ` is bypassed, because a loop would save a change to it as part of its state.
    """
    names = [name for name in USUAL if name == OPENMP or name in os.environ]
    for name in names:
        os.putenv(name, str(count))
    try:
        yield
    finally:
        for name in names:
            if name in os.environ:
                os.putenv(name, os.environ[name])
            else:
                os.unsetenv(name)


@contextmanager
def _after_each_extension(then: Callable[[], None]) -> Iterator[None]:
    """Call `then` after each import of an extension module, within this context."""
    original = ExtensionFileLoader.exec_module

    def exec_module(self: ExtensionFileLoader, module: ModuleType) -> None:
        original(self, module)
        then()

    ExtensionFileLoader.exec_module = exec_module  # type: ignore[method-assign]
    try:
        yield
    finally:
        ExtensionFileLoader.exec_module = original  # type: ignore[method-assign]
