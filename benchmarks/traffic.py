"""Read Open MPI's own count of the bytes that this rank has sent."""

from __future__ import annotations

import ctypes
import sys

MONITORING = {"OMPI_MCA_pml": "ob1,monitoring", "OMPI_MCA_pml_monitoring_enable": "1"}
"""The variables with which Open MPI counts. It includes the messages within its collectives."""


class Traffic:
    """The counter, through MPI's interface for tools, which mpi4py does not wrap."""

    def __init__(self):
        from mpi4py import MPI

        with open("/proc/self/maps") as maps:
            self._mpi = ctypes.CDLL(next(line.split()[-1] for line in maps if "/libmpi.so" in line))
        self._ranks, index = ctypes.c_int(), ctypes.c_int()
        self._session, self._handle = ctypes.c_void_p(), ctypes.c_void_p()
        self._mpi.MPI_T_init_thread(0, ctypes.byref(ctypes.c_int()))
        self._mpi.MPI_T_pvar_session_create(ctypes.byref(self._session))
        name = b"pml_monitoring_messages_size"
        if all(self._mpi.MPI_T_pvar_get_index(name, kind, ctypes.byref(index)) for kind in range(10)):
            sys.exit("this MPI does not count its messages: use Open MPI")
        world = ctypes.c_void_p(MPI._addressof(MPI.COMM_WORLD))
        handle, ranks = ctypes.byref(self._handle), ctypes.byref(self._ranks)
        self._mpi.MPI_T_pvar_handle_alloc(self._session, index, world, handle, ranks)
        self._mpi.MPI_T_pvar_start(self._session, self._handle)

    def sent(self):
        """Return the bytes that this rank has sent to each rank so far."""
        counts = (ctypes.c_size_t * self._ranks.value)()
        self._mpi.MPI_T_pvar_read(self._session, self._handle, counts)
        return list(counts)
