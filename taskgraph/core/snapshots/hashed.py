"""Let the comparison of replicas reuse the digests of a snapshot's pieces, so that large arrays are read only once.

For more than 240 bytes, the 64-bit XXH3 is the lower half of the 128-bit XXH3. An array therefore has the same checksum
whether or not it is a piece.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from numpy.typing import NDArray

from taskgraph.core.protocol.shared_pieces import Digest
from taskgraph.data_classes import NamedTuple

_known: ContextVar[Mapping[tuple[int, int], Digest]] = ContextVar("known")


class Hashed(NamedTuple):
    """A contiguous array of at least `thresholds.SHARED_BYTES` bytes, and its digest."""

    array: NDArray[Any]
    digest: Digest


@contextmanager
def reusing(hashed: Iterable[Hashed]) -> Iterator[None]:
    """Let `known_hash` find the digests of these arrays. The caller must keep them alive and unchanged meanwhile."""
    token = _known.set({(array.ctypes.data, array.nbytes): digest for array, digest in hashed})
    try:
        yield
    finally:
        _known.reset(token)


def known_hash(data: NDArray[Any]) -> int | None:
    """Return the 64-bit XXH3 of an array's bytes in C order, or None if it has to be computed."""
    known = _known.get(None)
    if known and data.flags.c_contiguous and (digest := known.get((data.ctypes.data, data.nbytes))):
        return int.from_bytes(digest[8:], "big")
    return None
