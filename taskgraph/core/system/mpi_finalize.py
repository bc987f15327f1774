"""Let a program call ``MPI.Finalize()`` where it would without taskgraph.

Within a job the call waits until the process exits: taskgraph and the other tasks of the process still need MPI. After
the loss of a rank it is left out, because it would wait for that rank.
"""

from __future__ import annotations

import atexit
import importlib.util
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

_MODULE = "mpi4py.MPI"


class _Finalize:
    """Takes the place of ``MPI.Finalize`` from the first job on, until `restore_finalize`."""

    def __init__(self) -> None:
        self.original: Callable[[], None] | None = None
        self.num_jobs = 0
        self.would_hang = False
        self.asked_by: int | None = None  # a pid: a forked child must not finalize the MPI of its parent

    def replace_in(self, mpi: ModuleType) -> None:
        """Replace the function, also where ``from mpi4py.MPI import Finalize`` has put it."""
        self.original = self.original or mpi.Finalize
        _replace(self.original, Finalize, mpi)


def _replace(old: object, new: object, mpi: ModuleType) -> None:
    for module in [mpi, *sys.modules.values()]:
        if type(module) is ModuleType and module.__name__ != __name__ and vars(module).get("Finalize") is old:
            vars(module)["Finalize"] = new


_state = _Finalize()


def Finalize() -> None:
    """Finalize MPI, as soon as no job needs it."""
    if _state.num_jobs or _state.would_hang:
        _state.asked_by = os.getpid()
    elif _state.original is not None and not sys.modules[_MODULE].Is_finalized():  # each task may have asked `atexit`
        _state.original()


class _OnImport:
    """A finder of modules that replaces the function when a task or the job is the first to import MPI."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name != _MODULE:
            return None
        place = sys.meta_path.index(self)
        del sys.meta_path[place]
        try:
            spec = importlib.util.find_spec(name)
        finally:
            sys.meta_path.insert(place, self)
        if spec is not None:
            loader: Any = spec.loader
            execute = loader.exec_module

            def execute_and_replace(module: ModuleType) -> None:
                execute(module)
                _state.replace_in(module)

            loader.exec_module = execute_and_replace
        return spec


def replace_finalize() -> None:
    """Replace the function now, if MPI is imported."""
    if _MODULE in sys.modules:
        _state.replace_in(sys.modules[_MODULE])


def restore_finalize() -> None:
    """Let the program have the original again after a job, unless that would wait for a dead rank."""
    if _state.original is not None and not (_state.num_jobs or _state.would_hang):
        _replace(Finalize, _state.original, sys.modules[_MODULE])


@contextmanager
def finalize_postponed() -> Iterator[None]:
    """Run a job within this context."""
    replace_finalize()
    finder = _OnImport()
    if _MODULE not in sys.modules:
        sys.meta_path.insert(0, finder)
    _state.num_jobs += 1
    try:
        yield
    finally:
        _state.num_jobs -= 1
        if finder in sys.meta_path:
            sys.meta_path.remove(finder)


def is_job_running() -> bool:
    """Return whether this process runs a job now."""
    return _state.num_jobs > 0


def never_finalize() -> None:
    """Let ``MPI.Finalize()`` do nothing from now on, also if the program has given it to `atexit`."""
    _state.would_hang = True
    if _state.original is not None:
        atexit.unregister(_state.original)


def finalize_if_asked() -> None:
    """Make up for a postponed call when the process exits, unless mpi4py is about to finalize MPI itself."""
    if _state.asked_by == os.getpid():
        options = sys.modules["mpi4py"].rc
        if not (options.initialize if options.finalize is None else options.finalize):
            Finalize()
