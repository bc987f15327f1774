"""MPI's special values, such as ``MPI.ANY_SOURCE``, without importing mpi4py.

The values differ between MPI libraries, so they are read from mpi4py if it has been imported. Otherwise, the functions
here return the mailbox's own constants, or None.
"""

from __future__ import annotations

import sys
from typing import Any

ANY = -1
"""The wildcard with which a `Mailbox` matches any source or any tag."""
NOBODY = -2
"""The task id for ``MPI.PROC_NULL``: a send to it does nothing, and a receive from it returns None at once."""


def loaded() -> Any:
    """Return the module `mpi4py.MPI`, or None if the program has not loaded it."""
    return sys.modules.get("mpi4py.MPI")


def proc_null() -> int:
    """Return ``MPI.PROC_NULL``, the rank that means "no task", or `NOBODY` without mpi4py."""
    mpi = loaded()
    return NOBODY if mpi is None else int(mpi.PROC_NULL)


def any_source() -> int:
    """Return ``MPI.ANY_SOURCE``, or `ANY` without mpi4py."""
    mpi = loaded()
    return ANY if mpi is None else int(mpi.ANY_SOURCE)


def any_tag() -> int:
    """Return ``MPI.ANY_TAG``, or `ANY` without mpi4py."""
    mpi = loaded()
    return ANY if mpi is None else int(mpi.ANY_TAG)


def comm_null() -> Any:
    """Return ``MPI.COMM_NULL``, which a task gets if a new communicator excludes it, or None without mpi4py."""
    mpi = loaded()
    return None if mpi is None else mpi.COMM_NULL


def in_place() -> Any:
    """Return ``MPI.IN_PLACE``, which makes a collective use one buffer for input and output, or None without mpi4py."""
    mpi = loaded()
    return None if mpi is None else mpi.IN_PLACE
