"""Constants of MPI. Libraries have different values, so they come from the one that the program has loaded."""

from __future__ import annotations

import sys
from typing import Any

ANY = -1
"""Any source or any tag, in a `Mailbox`."""
NOBODY = -2
"""No task, in a `Mailbox`: a send to it does nothing, and a receive from it returns None at once."""


def loaded() -> Any:
    """Return the module `mpi4py.MPI`, or None if the program has not loaded it."""
    return sys.modules.get("mpi4py.MPI")


def proc_null() -> int:
    """Return the rank that stands for no task."""
    mpi = loaded()
    return NOBODY if mpi is None else int(mpi.PROC_NULL)


def any_source() -> int:
    """Return the rank that stands for any task."""
    mpi = loaded()
    return ANY if mpi is None else int(mpi.ANY_SOURCE)


def any_tag() -> int:
    """Return the tag that stands for any tag."""
    mpi = loaded()
    return ANY if mpi is None else int(mpi.ANY_TAG)


def comm_null() -> Any:
    """Return the communicator of a task that belongs to none."""
    mpi = loaded()
    return None if mpi is None else mpi.COMM_NULL


def in_place() -> Any:
    """Return the send buffer that stands for the receive buffer."""
    mpi = loaded()
    return None if mpi is None else mpi.IN_PLACE
