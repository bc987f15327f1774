"""Give all libraries of this process the job's number of threads, also those that are loaded later."""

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
        That number. None: no job has set one.
    used
        The numbers of all jobs so far. A library that a job has loaded keeps its number afterwards.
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
            if count > len(os.sched_getaffinity(0)):  # OpenBLAS limits what its variable says to the number of CPUs
                undo.enter_context(_after_each_extension(self.resize_new))
            sizes = [(pool, pool.get_num_threads()) for pool in self._pools.values()]
            undo.enter_context(_exported(count))
            for pool, size in sizes:
                undo.callback(resize, pool, size)
                resize(pool, count)
            yield

    def resize_new(self) -> None:
        """Give the number to the pools that were loaded since the last look. The others may have a task's own."""
        if self.count is not None:
            known, self._pools = self._pools, loaded_pools()
            for name in self._pools.keys() - known.keys():
                resize(self._pools[name], self.count)

    def enter_thread(self) -> None:
        """Give the number to a new thread, which calls this."""
        if self.count is not None:
            for pool in filter(is_per_thread, self._pools.values()):
                resize(pool, self.count)

    def own_size(self, pool: Pool) -> int:
        """Return the size that a task has given to a pool, or 0 if it has that of the job."""
        size = pool.get_num_threads()
        return 0 if self.count in (None, size) else size

    def set_own_size(self, pool: Pool, size: int) -> None:
        """Restore what `own_size` has returned."""
        if count := size or self.count:
            resize(pool, count)


thread_limit = ThreadLimit()


@contextmanager
def _unbound() -> Iterator[None]:
    """Lift the launcher's binding. The threads of a pool spin while they wait, and crawl if they share one core."""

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
    """Set the variables for compiled code only: a loop would save a change of `os.environ` as its state."""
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
    original = ExtensionFileLoader.exec_module

    def exec_module(self: ExtensionFileLoader, module: ModuleType) -> None:
        original(self, module)
        then()

    ExtensionFileLoader.exec_module = exec_module  # type: ignore[method-assign]
    try:
        yield
    finally:
        ExtensionFileLoader.exec_module = original  # type: ignore[method-assign]
