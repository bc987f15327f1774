"""Talk to the launcher on behalf of a rank that has ended, through the launcher's own PMIx library.

A PMIx client takes its identity from ``PMIX_NAMESPACE`` and ``PMIX_RANK``. The waiter has the same environment as its
rank, so the launcher accepts it as that rank:
https://github.com/openpmix/openpmix/blob/v5.0.10/src/client/pmix_client.c#L665
"""

from __future__ import annotations

import ctypes

# These are fixed by the PMIx standard.
# https://github.com/openpmix/openpmix/blob/v5.0.10/include/pmix_common.h.in
_BOOL, _PROC = 1, 22
_PROC_TERM_WO_SYNC = -200
_RANGE_SESSION, _RANGE_PROC_LOCAL = 4, 7
_OPERATION_SUCCEEDED = -157
_NAMESPACE_BYTES, _PROC_BYTES = 256, 260  # pmix_proc_t: a namespace, and a rank of 4 bytes
_ENOUGH_BYTES = 4096  # for one pmix_info_t or pmix_pdata_t, which are empty if all their bytes are 0

_QUIET_DEATH = -7407  # an event of our own: the standard leaves the codes below -3000 to applications


class PmixClient:
    """A connection to the launcher. A rank counts as finalized once it is closed.

    Parameters
    ----------
    library
        The path of ``libpmix``.

    Raises
    ------
    OSError
        Here and in all methods: the library cannot be loaded, or a call has failed.
    """

    def __init__(self, library: str) -> None:
        self._library = ctypes.CDLL(library)
        self._rank = ctypes.create_string_buffer(_PROC_BYTES)
        self._call("PMIx_Init", self._rank, None, ctypes.c_size_t(0))

    def announce_death(self) -> None:
        """Tell the MPI of all other ranks that this one has died, as a launcher with ULFM does."""
        # Open MPI's handler for this event marks every process in its info as failed. From then on, calls that involve
        # this rank return MPI_ERR_PROC_FAILED.
        # https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/errhandler/errhandler.c#L471
        self._notify(_PROC_TERM_WO_SYNC, _RANGE_SESSION, self._info("pmix.evproc", self._rank, _PROC))

    def tell_own_mpi_of_death(self, world_rank: int) -> None:
        """Have the same effect as the `announce_death` of another rank, but only within this process."""
        dead = self._rank.raw[:_NAMESPACE_BYTES] + bytes(ctypes.c_uint32(world_rank))
        self._notify(_PROC_TERM_WO_SYNC, _RANGE_PROC_LOCAL, self._info("pmix.evproc", dead, _PROC))

    def announce_quiet_death(self) -> None:
        """Tell the handlers of `listen_for_deaths` that this rank has died.

        Open MPI must not hear of it. Without ULFM it could never again make a communicator from one that has this rank.
        """
        self._notify(_QUIET_DEATH, _RANGE_SESSION, self._flag("pmix.evnondef"))

    def listen_for_deaths(self, handler: object) -> None:
        """Register a C function for `announce_quiet_death`. The source of the event is the dead rank."""
        codes, one, none = ctypes.byref(ctypes.c_int(_QUIET_DEATH)), ctypes.c_size_t(1), ctypes.c_size_t(0)
        if (status := self._library.PMIx_Register_event_handler(codes, one, None, none, handler, None, None)) < 0:
            raise OSError(f"PMIx_Register_event_handler returned {status}")

    def publish(self, key: str) -> None:
        """Store a key in the launcher, where it remains after this process has exited."""
        self._call("PMIx_Publish", self._flag(key), ctypes.c_size_t(1))

    def is_published(self, key: str) -> bool:
        """Return whether any rank has published a key."""
        # A pmix_pdata_t begins with the process that has published the key, followed by the key.
        wanted = ctypes.create_string_buffer(bytes(_PROC_BYTES) + key.encode(), _ENOUGH_BYTES)
        return not self._library.PMIx_Lookup(wanted, ctypes.c_size_t(1), None, ctypes.c_size_t(0))

    def close(self) -> None:
        """End the connection."""
        self._call("PMIx_Finalize", None, ctypes.c_size_t(0))

    def _notify(self, event: int, scope: int, info: ctypes.Array[ctypes.c_char]) -> None:
        self._call("PMIx_Notify_event", event, self._rank, scope, info, ctypes.c_size_t(1), None, None)

    def _flag(self, key: str) -> ctypes.Array[ctypes.c_char]:
        return self._info(key, ctypes.byref(ctypes.c_bool(True)), _BOOL)

    def _info(self, key: str, value: object, kind: int) -> ctypes.Array[ctypes.c_char]:
        info = ctypes.create_string_buffer(_ENOUGH_BYTES)
        self._call("PMIx_Info_load", info, key.encode(), value, kind)
        return info

    def _call(self, function: str, *arguments: object) -> None:
        if (status := getattr(self._library, function)(*arguments)) not in (0, _OPERATION_SUCCEEDED):
            raise OSError(f"{function} returned {status}")
