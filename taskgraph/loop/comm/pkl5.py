"""Let programs use ``mpi4py.util.pkl5`` with `comm`.

That module sends large objects without copies of their arrays. `comm` does so itself, so it needs no wrapper.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

from taskgraph._native.comm import NativeComm
from taskgraph.loop.comm.requests import Request, for_both

_adapted: list[Any] = []


def adapt_pkl5() -> None:
    """Let ``pkl5.Intracomm(comm)`` return `comm`, and the functions of the module take `comm` and its requests."""
    pkl5 = sys.modules.get("mpi4py.util.pkl5")
    if not hasattr(pkl5, "Intracomm") or pkl5 in _adapted:
        return
    assert pkl5 is not None
    _adapted.append(pkl5)
    theirs = pkl5.Comm.__new__

    def new(cls: type, comm: Any = None) -> Any:
        is_plain = cls in (pkl5.Comm, pkl5.Intracomm)  # `comm` lacks the methods of another subclass
        return comm if is_plain and isinstance(comm, NativeComm) else theirs(cls, comm)

    pkl5.Comm.__new__ = staticmethod(new)
    for name in ("waitall", "testall"):
        setattr(pkl5.Request, name, staticmethod(for_both(getattr(pkl5.Request, name), getattr(Request, name))))
    pkl5.Message.probe = staticmethod(_probing(pkl5.Message.probe, "mprobe"))
    pkl5.Message.iprobe = staticmethod(_probing(pkl5.Message.iprobe, "improbe"))


def _probing(theirs: Callable[..., Any], method: str) -> Callable[..., Any]:
    def probe(comm: Any, *arguments: Any, **keywords: Any) -> Any:
        if isinstance(comm, NativeComm):
            return getattr(comm, method)(*arguments, **keywords)
        return theirs(comm, *arguments, **keywords)

    return probe
