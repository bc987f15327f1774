"""The snapshot part that represents a graph's protected objects, by pointing to the further parts that hold them."""

from __future__ import annotations

import json
import pickle
import struct
from collections.abc import Sequence
from itertools import accumulate, pairwise

from taskgraph.core.tasks.framework import Stored
from taskgraph.data_classes import NamedTuple

MARK = b"taskgraph objects 1\n"
_OFFSET = struct.Struct("<Q")


class ObjectIndex(NamedTuple):
    """The objects are in ``unnamed[start:stop]``. `numbers` is `ObjectParts.numbers`."""

    start: int
    stop: int
    numbers: Sequence[int]

    def encode(self) -> bytes:
        """Encode the index as a part of a snapshot."""
        return MARK + json.dumps(self).encode()

    @classmethod
    def decode(cls, part: Stored) -> ObjectIndex:
        """Read a part that begins with `MARK`."""
        return cls(*json.loads(bytes(part[len(MARK) :])))


def parts_of_objects(part: Stored, unnamed: Sequence[Stored]) -> Sequence[Stored]:
    """Return the `ObjectParts.parts` that a named part stands for."""
    if unnamed:
        index = ObjectIndex.decode(part)
        return unnamed[index.start : index.stop]

    # Older checkpoints have no index. This one part then holds everything: the large values, the pickle, a table of
    # their lengths, and the offset of that table.
    joined = memoryview(part)
    (table,) = _OFFSET.unpack(joined[-_OFFSET.size :])
    ends = accumulate(pickle.loads(joined[table : -_OFFSET.size]), initial=0)
    *large, pickled = (joined[start:stop] for start, stop in pairwise(ends))
    return [pickle.dumps(list(range(len(large)))) + pickled, *large]
