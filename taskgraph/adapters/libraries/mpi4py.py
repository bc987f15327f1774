"""mpi4py, for `taskgraph.steps`: its objects are made again, and an active request puts a boundary off.

Tested with 4.1.
"""

from __future__ import annotations

import functools
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any, cast

from taskgraph.adapters import CannotCopy, Kind, Reduced, declare, imported, is_of_program, own_work, words

_SHARED = re.compile(rb"\b(Write|Read|Iwrite|Iread|Seek)_(ordered|shared)")


def _refuse_active(request: Any) -> None:
    is_persistent = type(request).__name__ == "Prequest"
    if request and not (is_persistent and request.Get_status()):
        raise CannotCopy(
            f"a message is still in flight at the end of {words().a_step}: wait for this request within its "
            f"{words().step}"
        )


class _Request(Kind):
    is_fixed = is_given = True

    def borrow(self, value: Any) -> None:
        _refuse_active(value)

    content = borrow


class _File(Kind):
    """A file of MPI-IO. Its state is the position of this rank, and the shared one if that is in use."""

    levels = 1
    has_attributes = False
    has_hidden_state = is_given = True

    def content(self, value: Any) -> int | tuple[int, int] | None:
        if not value or value.amode & imported("mpi4py.MPI.MODE_SEQUENTIAL"):
            return None
        own, shared = int(value.Get_position()), _uses_shared_pointers() and int(value.Get_position_shared())
        return (own, shared) if shared else own

    def fill(self, value: Any, content: int | tuple[int, int] | None) -> None:
        if value and isinstance(content, tuple):
            value.Seek_shared(content[1])  # collective: all ranks of the file have saved this position
            value.Seek(content[0])
        elif value and content is not None:
            value.Seek(content)


@functools.cache
def _uses_shared_pointers() -> bool:
    """Return whether the source of the program has a call that moves the shared pointer of a file.

    We must not ask for that pointer otherwise: ROMIO makes a file for it, and aborts where it cannot lock that file.
    """
    for name, module in list(sys.modules.items()):
        with own_work(), suppress(AttributeError, OSError, TypeError):
            if is_of_program(name) and _SHARED.search(Path(cast("str", module.__file__)).read_bytes()):
                return True
    return False


def _reduce_request(request: Any) -> Reduced | None:
    _refuse_active(request)
    return None if request else (type(request), ())


def _is_handle(cls: type) -> bool:
    names = {base.__name__ for base in cls.__mro__ if base.__module__ == "mpi4py.MPI"}
    return not names.isdisjoint(("Comm", "Group", "Datatype", "Op", "Win", "Info", "Errhandler", "Session"))


declare("mpi4py.MPI.Request", kind=_Request(), reduce=_reduce_request, steps_only=True)
declare("mpi4py.MPI.File", kind=_File(), steps_only=True)
declare(_is_handle, handle=True)
