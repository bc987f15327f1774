"""Warn if a program communicates through mpi4py while its graph runs, as one that was ported from MPI may.

The warning comes before the call, which may never return: the ranks run different numbers of tasks.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from functools import partial, wraps
from types import FrameType
from typing import Any

from taskgraph.core.system.invocation import shown
from taskgraph.core.system.once import shared_logger
from taskgraph.state import patches
from taskgraph.state.patches import When

log = shared_logger(__name__)

_IN_BOTH_CASES = (
    "Allreduce", "Reduce", "Bcast", "Allgather", "Gather", "Scatter", "Alltoall", "Barrier",
    "Send", "Recv", "Isend", "Irecv", "Sendrecv",
)  # fmt: skip
_ONLY_BUFFERS = "Allgatherv", "Gatherv", "Scatterv", "Alltoallv", "Reduce_scatter", "Iallreduce", "Sendrecv_replace"
_METHODS = *_IN_BOTH_CASES, *map(str.lower, _IN_BOTH_CASES), *_ONLY_BUFFERS

_lock = threading.Lock()  # `taskgraph.testing.run` runs ranks as threads


class MpiCalls:
    """Watches the communicators of mpi4py for one job, until its first warning."""

    def __init__(self) -> None:
        self._has_warned = False

    def watch(self) -> None:
        """Begin to watch, if the program has imported mpi4py by now."""
        is_watching = patches.is_applied(When.GRAPH, f"mpi4py.MPI.Comm.{_METHODS[0]}")
        if "mpi4py.MPI" in sys.modules and not (is_watching or self._has_warned):
            with _lock:
                for name in _METHODS:
                    patches.wrap(When.GRAPH, "mpi4py.MPI.Comm", partial(self._watched, name), name)

    def close(self) -> None:
        """Give the communicators their own methods back."""
        with _lock:
            patches.undo(When.GRAPH)

    def _watched(self, name: str, method: Callable[..., object]) -> Callable[..., object]:
        @wraps(method)
        def call(comm: Any, /, *arguments: object, **keywords: object) -> object:
            if not self._has_warned and patches.is_applied(When.GRAPH, f"mpi4py.MPI.Comm.{name}"):
                self._note(comm, name, sys._getframe(1))
            return method(comm, *arguments, **keywords)

        return call

    def _note(self, comm: Any, name: str, caller: FrameType) -> None:
        if str(caller.f_globals.get("__name__")).startswith("taskgraph."):
            return
        is_world = comm == sys.modules["mpi4py.MPI"].COMM_WORLD
        if is_world or (comm and comm.Get_size() > 1):  # a library may well work on COMM_SELF
            self._has_warned = True
            log.warning(
                "%s, line %d, calls %s.%s of mpi4py while the graph runs. That connects ranks, and not tasks: the "
                "result depends on the number of ranks, and the call may hang, or fail after a rank has died. Use a "
                "channel, or a collective such as ctx.allreduce. To keep the MPI calls, use tg.run instead of a graph",
                shown(caller.f_code.co_filename),
                caller.f_lineno,
                "COMM_WORLD" if is_world else "comm",
                name,
                extra={"subject": "MPI calls in a graph"},
            )
