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
_RANGE_SESSION = 4
_OPERATION_SUCCEEDED = -157
_PROC_BYTES = 260  # pmix_proc_t: a namespace of 256 bytes, and a rank of 4
_ENOUGH_BYTES = 4096  # for one pmix_info_t or pmix_pdata_t, which are empty if all their bytes are 0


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
        info = self._info("pmix.evproc", self._rank, _PROC)
        event = _PROC_TERM_WO_SYNC, self._rank, _RANGE_SESSION
        self._call("PMIx_Notify_event", *event, info, ctypes.c_size_t(1), None, None)

    def publish(self, key: str) -> None:
        """Store a key in the launcher, where it remains after this process has exited."""
        self._call("PMIx_Publish", self._info(key, ctypes.byref(ctypes.c_bool(True)), _BOOL), ctypes.c_size_t(1))

    def is_published(self, key: str) -> bool:
        """Return whether any rank has published a key."""
        # A pmix_pdata_t begins with the process that has published the key, followed by the key.
        wanted = ctypes.create_string_buffer(bytes(_PROC_BYTES) + key.encode(), _ENOUGH_BYTES)
        return not self._library.PMIx_Lookup(wanted, ctypes.c_size_t(1), None, ctypes.c_size_t(0))

    def close(self) -> None:
        """End the connection."""
        self._call("PMIx_Finalize", None, ctypes.c_size_t(0))

    def _info(self, key: str, value: object, kind: int) -> ctypes.Array[ctypes.c_char]:
        info = ctypes.create_string_buffer(_ENOUGH_BYTES)
        self._call("PMIx_Info_load", info, key.encode(), value, kind)
        return info

    def _call(self, function: str, *arguments: object) -> None:
        if (status := getattr(self._library, function)(*arguments)) not in (0, _OPERATION_SUCCEEDED):
            raise OSError(f"{function} returned {status}")
