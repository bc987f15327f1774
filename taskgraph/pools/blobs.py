"""Send each large argument over a connection once."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

from taskgraph.pools.messages import PackedCall


class BlobCache:
    """The blobs that have recently crossed a connection.

    Each end has one. Both see the same calls in the same order, so they evict the same blobs without any message.

    Parameters
    ----------
    keep
        Returns the form in which this end keeps a blob.
    budget
        The least capacity in bytes. It grows to twice the largest call.
    """

    def __init__(self, keep: Callable[[Any], Any] = lambda blob: blob, budget: int = 64 << 20) -> None:
        self._keep, self._budget = keep, budget
        self._blobs = OrderedDict[int, tuple[Any, int]]()
        self._size = 0

    def get(self, digest: int) -> Any:
        """Return a blob, or None."""
        return self._blobs.get(digest, (None,))[0]

    def size_of_new_files(self, call: PackedCall) -> int:
        """Return the number of bytes in those files of a call that no recent call has had."""
        return sum(
            [len(blob) for key, blob in call.blobs.items() if type(blob) is not bytes and key not in self._blobs]
        )

    def strip(self, call: PackedCall) -> PackedCall:
        """Return a call without the blobs that the other end has."""
        if not call.blobs:
            return call
        # A file's name always travels, since the same content may be in another file by now.
        blobs = {key: None if key in self._blobs and type(blob) is bytes else blob for key, blob in call.blobs.items()}
        self._note(call)
        return call._replace(blobs=blobs)

    def fill(self, call: PackedCall) -> PackedCall:
        """Return a received call with all its blobs."""
        if not call.blobs:
            return call
        self._note(call)
        return call._replace(blobs={key: self.get(key) if blob is None else blob for key, blob in call.blobs.items()})

    def _note(self, call: PackedCall) -> None:
        for digest, blob in call.blobs.items():
            if digest not in self._blobs:
                self._blobs[digest] = self._keep(blob), len(blob)
                self._size += len(blob)
            self._blobs.move_to_end(digest)
        self._budget = max(self._budget, 2 * sum(self._blobs[digest][1] for digest in call.blobs))
        while self._size > self._budget:
            _, (_, size) = self._blobs.popitem(last=False)
            self._size -= size


def size_in_transit(call: PackedCall) -> int:
    """Return the number of bytes in a stripped call, without its files."""
    return sum([len(part) for part in (*call.pickles, *call.blobs.values()) if type(part) is bytes])
