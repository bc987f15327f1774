"""Let programs use ``mpi4py.util.pkl5`` with `comm`.

That module sends large objects without copies of their arrays. `comm` does so itself, so it needs no wrapper.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any

from taskgraph._native.messaging.comm import NativeComm
from taskgraph.loops.run.comm.requests import Request, for_both
from taskgraph.state import patches
from taskgraph.state.patches import When

_MODULE = "mpi4py.util.pkl5"


def adapt_pkl5() -> None:
    """Let ``pkl5.Intracomm(comm)`` return `comm`, and the functions of the module take `comm` and its requests."""
    if "mpi4py.MPI" not in sys.modules:
        return
    pkl5: Any = import_module(_MODULE)  # the program may import it only within a step
    if not hasattr(pkl5, "Intracomm"):  # it is being imported
        return
    patches.wrap(When.JOB, f"{_MODULE}.Comm", partial(_making, (pkl5.Comm, pkl5.Intracomm)), "__new__")
    for name in ("waitall", "testall"):
        patches.wrap(When.JOB, f"{_MODULE}.Request", partial(_completing, name), name)
    for name, own in ("probe", "mprobe"), ("iprobe", "improbe"):
        patches.wrap(When.JOB, f"{_MODULE}.Message", partial(_probing, own), name)


def _making(plain: tuple[type, ...], theirs: Callable[..., Any]) -> Any:
    def new(cls: type, comm: Any = None) -> Any:  # `comm` lacks the methods of another subclass
        return comm if cls in plain and isinstance(comm, NativeComm) else theirs(cls, comm)

    return staticmethod(new)


def _completing(method: str, theirs: Callable[..., Any]) -> Any:
    return staticmethod(for_both(theirs, getattr(Request, method)))


def _probing(method: str, theirs: Callable[..., Any]) -> Any:
    def probe(comm: Any, *arguments: Any, **keywords: Any) -> Any:
        if isinstance(comm, NativeComm):
            return getattr(comm, method)(*arguments, **keywords)
        return theirs(comm, *arguments, **keywords)

    return staticmethod(probe)
