"""mpi4py, for `taskgraph.steps`: its objects are made again, and an active request puts a boundary off.

Tested with 4.1.
"""

from __future__ import annotations

from typing import Any

from taskgraph.adapters import CannotCopy, Kind, Reduced, declare, imported


def _refuse_active(request: Any) -> None:
    is_persistent = type(request).__name__ == "Prequest"
    if request and not (is_persistent and request.Get_status()):
        raise CannotCopy("a message is still in flight at the end of a step: wait for this request within its step")


class _Request(Kind):
    is_fixed = is_given = True

    def borrow(self, value: Any) -> None:
        _refuse_active(value)

    content = borrow


class _File(Kind):
    """A file of MPI-IO. Its state is the position of this rank."""

    levels = 1
    has_attributes = False
    has_hidden_state = is_given = True

    def content(self, value: Any) -> int | None:
        is_sequential = not value or value.amode & imported("mpi4py.MPI.MODE_SEQUENTIAL")
        return None if is_sequential else int(value.Get_position())

    def fill(self, value: Any, content: int | None) -> None:
        if value and content is not None:
            value.Seek(content)


def _reduce_request(request: Any) -> Reduced | None:
    _refuse_active(request)
    return None if request else (type(request), ())


def _is_handle(cls: type) -> bool:
    names = {base.__name__ for base in cls.__mro__ if base.__module__ == "mpi4py.MPI"}
    return not names.isdisjoint(("Comm", "Group", "Datatype", "Op", "Win", "Info", "Errhandler", "Session"))


declare("mpi4py.MPI.Request", kind=_Request(), reduce=_reduce_request, steps_only=True)
declare("mpi4py.MPI.File", kind=_File(), steps_only=True)
declare(_is_handle, handle=True)
