"""The file of one task in a checkpoint.

::

    0     magic (8 bytes), length of the head (8)
    16    head: JSON that names the job, the task and the boundary, and lists the parts
    ...   the digest of each block of each part (XXH3, 128 bits), then the checksum of all so far
    ...   the parts, one after the other: the bytes of each array, then the byte strings. Blocks that another file
          contains are left out (`checkpoint_blocks`)
    -16   the checksum of everything before it (XXH3, 128 bits)

With the digests a reader can check a single block, and files can tell which blocks they have in common. Formats 1 and 2
have another magic, and neither the digests nor their checksum.

The reader unpickles nothing, and checks every number against the size of the file.
"""

from __future__ import annotations

import bisect
import itertools
import json
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Any, Protocol, TypeVar

import numpy as np
import xxhash

from taskgraph.core.checkpoints.blocks import (
    BLOCK,
    DIGEST,
    BlockIndex,
    BlockRun,
    Memory,
    Share,
    own_ranges,
    pieces_of,
    read_runs,
    read_shares,
)
from taskgraph.core.checkpoints.values import dtype_of
from taskgraph.core.protocol.older_jobs import filled_head
from taskgraph.core.tasks.in_flight import without_calls
from taskgraph.core.tasks.on_commit import CALLS
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.errors import CheckpointDamaged
from taskgraph.ids import Epoch, Generation, TaskId

_MAGIC = b"tgckpt3\n"
_FORMATS = {b"tgckpt1\n": 2, _MAGIC: 3}
_LEAD = struct.Struct("<8sQ")
_CHECK = 16
_CHUNK = 64 * BLOCK
_MOST_HEAD = 64 << 20
_Range = TypeVar("_Range", BlockRun, Share)


class Stream(Protocol):
    """An open file."""

    def read(self, size: int = -1, /) -> bytes:
        """Return up to `size` bytes; an empty string at the end of the file."""

    def readinto(self, buffer: Any, /) -> int:
        """Read into a buffer. Return the number of bytes; 0 at the end of the file."""

    def seek(self, position: int, /) -> Any:
        """Go to a position, counted from the beginning."""

    def write(self, data: Any, /) -> Any:
        """Append data to the file."""


class Part(NamedTuple):
    """One part of the protected state of a task: an array or a byte string.

    Attributes
    ----------
    dtype, shape, order
        Description of an array; `dtype` is the result of `numpy.lib.format.dtype_to_descr` after a round trip through
        JSON. All three are None for a byte string.
    """

    name: str
    dtype: Any = None
    shape: tuple[int, ...] | None = None
    order: str | None = None

    def describe(self) -> str:
        """Return a readable description."""
        return f"{self.name}: {f'{self.dtype} {self.shape}' if self.shape is not None else 'bytes'}"

    def empty(self) -> np.ndarray[Any, Any]:
        """Return an array with room for the part, which has to be an array."""
        return np.empty(self.shape or (), dtype_of(self.dtype), order="F" if self.order == "F" else "C")


WAITING = Part(CALLS)
"""The part with the pickled calls that wait for a commit. A job that resumes from the file makes these calls."""

LOOP = Part("(state of a loop)")
"""One of the parts without a name that the state of a loop consists of (`SavedParts`)."""

OBJECTS = Part("(protected objects)")
"""One of those of the objects of a graph (`taskgraph.core.snapshots.object_index`)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Head:
    """The head of a file: whose state it holds, and in which parts.

    Attributes
    ----------
    delivered
        The epoch up to which ``committed`` had been called.
    made
        The waiting calls with a number below this had been made when the file was written.
    parts, lengths
        The parts, and the number of bytes of each.
    base, runs
        The name of the checkpoint whose file for this task contains some of the blocks, and which. Empty: none.
    shares
        The pieces that the files of other tasks contain.
    began
        The checksum of each attribute of a graph's task after its ``init``. Empty: it was not recorded.
    format
        The format of the file. Format 1 counts as 2, which has only added to it.
    """

    job: str
    num_tasks: int
    task: TaskId
    boundary: Epoch
    run: str
    generation: Generation
    delivered: Epoch
    made: int = 0
    parts: tuple[Part, ...]
    lengths: tuple[int, ...]
    base: str = ""
    runs: tuple[BlockRun, ...] = ()
    shares: tuple[Share, ...] = ()
    began: tuple[tuple[str, int], ...] = ()
    format: int = 3

    def own_ranges(self) -> Iterator[tuple[int, int, int]]:
        """Yield what the file contains itself, like `checkpoint_blocks.own_ranges`."""
        return own_ranges(self.lengths, (*self.runs, *self.shares))

    def encode(self) -> bytes:
        """Return the bytes of the file that precede the first part."""
        body = json.dumps(
            {name: getattr(self, name) for name in self.__dataclass_fields__}, separators=(",", ":")
        ).encode()
        return _LEAD.pack(_MAGIC, len(body)) + body


def describe(state: Mapping[str, Any]) -> tuple[Part, ...]:
    """Describe protected state in the order of the parts of a snapshot: first the arrays, then the byte strings."""
    arrays = {name: value for name, value in state.items() if isinstance(value, np.ndarray)}
    return (
        *(_describe(name, array) for name, array in arrays.items()),
        *(Part(name) for name in state if name not in arrays),
    )


def parts_of_file(
    state: tuple[Part, ...], contents: Sequence[Memory], *, final: bool
) -> tuple[tuple[Part, ...], list[Memory]]:
    """Return the parts of a snapshot that its file contains, and their content.

    Parameters
    ----------
    state, contents
        The parts that the task protects, and the content of the snapshot. It has the calls that wait for a commit after
        these parts, then the parts without a name. The file leaves out the calls if there are none.
    final
        True if the job has ended in this state. Then all calls have been made, but the values of channels with a delay,
        which share their part, are still on their way in a longer run.
    """
    at = len(state)
    waiting = without_calls(contents[at]) if final else contents[at]
    calls, more = [waiting] if len(waiting) else [], contents[at + 1 :]
    return (*state, *[WAITING] * len(calls), *[OBJECTS if state else LOOP] * len(more)), [*contents[:at], *calls, *more]


def _describe(name: str, array: np.ndarray[Any, Any]) -> Part:
    dtype = json.loads(json.dumps(np.lib.format.dtype_to_descr(array.dtype)))  # JSON turns tuples into lists
    return Part(name, dtype, array.shape, "C" if array.flags.c_contiguous else "F")


def memory_of(array: np.ndarray[Any, Any]) -> memoryview:
    """Return the memory of a contiguous array as plain bytes."""
    return array.ravel(order="K").view(np.uint8).data


def write(
    stream: Stream, head: Head, parts: Sequence[Memory], is_good: Callable[[], bool], blocks: BlockIndex | None = None
) -> bool:
    """Write a complete file, and return False if the parts changed meanwhile.

    Parameters
    ----------
    parts
        All parts, also those that lie in the base.
    is_good
        Returns True while nobody has changed the parts. It is called before each piece and at the end. Once it has
        returned False, the file has no valid checksum, and readers reject it.
    blocks
        The digests of the parts, if the caller has them.
    """
    check = xxhash.xxh3_128()
    own = (memoryview(parts[part])[start:stop] for part, start, stop in head.own_ranges())
    front = head.encode() + (blocks or BlockIndex(parts)).encode()
    pieces: list[Memory] = [front, xxhash.xxh3_128_digest(front), *own]
    for piece in pieces:
        memory = memoryview(piece)
        for at in range(0, len(memory), _CHUNK):
            if not is_good():
                return False
            chunk = memory[at : at + _CHUNK]
            check.update(chunk)
            stream.write(chunk)
    good = is_good()
    stream.write(check.digest() if good else bytes(_CHECK))
    return good


def own_bytes(head: Head) -> int:
    """Return how many bytes of the parts a file with this head contains itself."""
    return sum(stop - start for _, start, stop in head.own_ranges())


class Reader:
    """Reads a file once from beginning to end, or any pieces of it by `read`.

    Parameters
    ----------
    stream
        The open file, positioned at its beginning.
    size
        The size of the file in bytes.

    Attributes
    ----------
    head
        The head of the file.
    base
        Reads the file that `Head.base` names. Set it before `fill` or `verify` if there is one.
    peer
        Returns the reader of another task of the same checkpoint. Set it likewise if there are `Head.shares`.

    Raises
    ------
    CheckpointDamaged
        The file does not begin with a head that matches this size.
    """

    def __init__(self, stream: Stream, size: int) -> None:
        self._stream = stream
        self._check = xxhash.xxh3_128()
        self._digests = b""
        self.head = self._head(size)
        self.base: Reader | None = None
        self.peer: Callable[[TaskId], Reader] | None = None
        self._first_blocks = [0, *itertools.accumulate(-(-length // BLOCK) for length in self.head.lengths)]
        self._ranges = list(self.head.own_ranges())
        first = size - _CHECK - own_bytes(self.head)
        self._positions = list(itertools.accumulate((stop - start for _, start, stop in self._ranges), initial=first))

    def _head(self, size: int) -> Head:
        lead = self._take(_LEAD.size)
        magic, length = _LEAD.unpack(lead)
        if magic not in _FORMATS:
            raise CheckpointDamaged("it is not a checkpoint file")
        if length > min(size, _MOST_HEAD):
            raise CheckpointDamaged(f"its header claims {length} bytes")
        body = self._take(length)
        try:
            head = replace(_decode(json.loads(body)), format=_FORMATS[magic])
        except (KeyError, TypeError, ValueError, AttributeError, RecursionError) as error:
            raise CheckpointDamaged(f"its header cannot be read: {error!r}") from error
        digests = DIGEST * sum(-(-one // BLOCK) for one in head.lengths)
        digest_table = digests + _CHECK if head.format > 2 else 0
        if _LEAD.size + length + digest_table + own_bytes(head) + _CHECK != size:
            raise CheckpointDamaged(f"its size of {size} bytes does not match its header")
        if head.format > 2:
            self._digests = self._take(digests) if digests else b""
            if self._check.digest() != self._take(_CHECK):
                raise CheckpointDamaged("its header does not match its checksum")
        return head

    def read(self, part: int, start: int = 0, stop: int | None = None) -> bytearray:
        """Return some bytes of a part of a file of format 3. Only their blocks are read. Raises CheckpointDamaged."""
        if not 0 <= part < len(self.head.lengths):
            raise CheckpointDamaged(f"it has no part {part}")
        stop = self.head.lengths[part] if stop is None else stop
        if not 0 <= start <= stop <= self.head.lengths[part]:
            raise CheckpointDamaged(f"its part {part} has no bytes {start} to {stop}")
        found = bytearray()
        for block in range(start // BLOCK, -(-stop // BLOCK)):
            data = self._checked(part, block)
            found += memoryview(data)[max(start - block * BLOCK, 0) : stop - block * BLOCK]
        return found

    def read_into(self, part: int, target: memoryview) -> None:
        """Copy a part into memory of its length. Raises CheckpointDamaged."""
        for start in range(0, self.head.lengths[part], BLOCK):
            target[start : start + BLOCK] = self._checked(part, start // BLOCK)

    def _checked(self, part: int, block: int) -> bytes:
        data, at = self._block(part, block), DIGEST * (self._first_blocks[part] + block)
        if len(data) != min(BLOCK, self.head.lengths[part] - block * BLOCK):
            raise CheckpointDamaged(f"block {block} of part {part} has {len(data)} bytes")
        if self._digests and xxhash.xxh3_128_digest(data) != self._digests[at : at + DIGEST]:
            raise CheckpointDamaged("its content does not match its checksum")
        return data

    def _block(self, part: int, block: int, *, may_be_shared: bool = True) -> bytes:
        """Return a block from this file, from its base, or from the file of another task."""
        start = block * BLOCK
        at = bisect.bisect_right(self._ranges, (part, start), key=lambda one: one[:2]) - 1
        if at >= 0 and self._ranges[at][0] == part and start < self._ranges[at][2]:
            self._stream.seek(self._positions[at] + start - self._ranges[at][1])
            return self._stream.read(min(BLOCK, self._ranges[at][2] - start))
        if self.base is not None and (run := _covering(self.head.runs, part, block)) is not None:
            return self.base._block(run.base_part, run.base_block + block - run.block)
        if self.peer is None or not may_be_shared or (share := _covering(self.head.shares, part, block)) is None:
            raise CheckpointDamaged(f"it lacks block {block} of part {part}")
        peer = self.peer(share.task)
        place = peer._places.get(self._pieces.get((part, share.block), b""))
        if place is None:
            raise CheckpointDamaged(f"the file of task {share.task} lacks its share of part {part}")
        return peer._block(place[0], place[1] + block - share.block, may_be_shared=False)

    def digests(self) -> list[bytes]:
        """Return the joined digests of the blocks of each part. They are empty before format 3."""
        return [self._digests[DIGEST * a : DIGEST * b] for a, b in itertools.pairwise(self._first_blocks)]

    @cached_property
    def _pieces(self) -> dict[tuple[int, int], bytes]:
        """The digest of each piece, by its part and its first block."""
        return {(piece.part, piece.block): piece.digest for piece in pieces_of(self.digests())}

    @cached_property
    def _places(self) -> dict[bytes, tuple[int, int]]:
        shared = {share[:2] for share in self.head.shares}
        return {digest: place for place, digest in self._pieces.items() if place not in shared}

    def _foreign(self) -> Iterator[tuple[int, int, bytes]]:
        """Yield the part, the number and the content of each block that lies in another file."""
        for part, first, blocks, *_ in (*self.head.runs, *self.head.shares):
            for block in range(first, first + blocks):
                yield part, block, self._checked(part, block)

    def fill(self, targets: Sequence[Memory]) -> None:
        """Copy each part into a target of its length. After CheckpointDamaged the content of the targets is invalid."""
        views = [memoryview(target) for target in targets]
        for part, start, stop in self._ranges:
            self._take_into(views[part][start:stop])
        self._finish()
        if self.base is not None and self.head.format < 3:  # its blocks have no digests
            self.base.verify()
        for part, block, data in self._foreign():
            views[part][block * BLOCK : block * BLOCK + len(data)] = data

    def verify(self) -> None:
        """Read the file and all that it refers to, and check their checksums. Raises CheckpointDamaged."""
        self._verify_own()
        if self.base is not None:
            self.base._verify_own()
        for _ in self._foreign():
            pass

    def _verify_own(self) -> None:
        for _ in self._chunks(own_bytes(self.head)):
            pass
        self._finish()

    def _finish(self) -> None:
        expected = self._check.digest()
        if self._take(_CHECK) != expected or self._stream.read(1):
            raise CheckpointDamaged("its content does not match its checksum")

    def _chunks(self, length: int) -> Iterator[bytes]:
        while length > 0:
            chunk = self._take(min(length, _CHUNK))
            length -= len(chunk)
            yield chunk

    def _take_into(self, target: memoryview) -> None:
        while target:
            count = self._stream.readinto(target[:_CHUNK])
            if not count:
                raise CheckpointDamaged("it is truncated")
            self._check.update(target[:count])
            target = target[count:]

    def _take(self, length: int) -> bytes:
        pieces = []
        missing = length
        while missing:
            piece = self._stream.read(missing)
            if not piece:
                raise CheckpointDamaged("it is truncated")
            pieces.append(piece)
            missing -= len(piece)
        data = pieces[0] if len(pieces) == 1 else b"".join(pieces)
        self._check.update(data)
        return data


def _covering(runs: Sequence[_Range], part: int, block: int) -> _Range | None:
    at = bisect.bisect_right(runs, (part, block), key=lambda run: (run.part, run.block)) - 1
    return runs[at] if at >= 0 and runs[at].part == part and block < runs[at].block + runs[at].blocks else None


def _decode(fields: dict[str, Any]) -> Head:
    fields = filled_head(fields)
    numbers = {name: fields[name] for name in ("num_tasks", "task", "boundary", "generation", "delivered", "made")}
    lengths = tuple(fields["lengths"])
    if any(type(number) is not int for number in (*numbers.values(), *lengths)) or min(lengths, default=0) < 0:
        raise ValueError("it has an invalid number")
    parts = tuple(_part(*part) for part in fields["parts"])
    if len(parts) != len(lengths):
        raise ValueError(f"it has {len(lengths)} lengths for {len(parts)} parts")
    runs = read_runs(fields["runs"], lengths)
    return Head(
        job=str(fields["job"]),
        run=str(fields["run"]),
        parts=parts,
        lengths=lengths,
        base=str(fields["base"]),
        runs=runs,
        shares=read_shares(fields["shares"], lengths, runs),
        began=tuple((str(name), int(digest)) for name, digest in fields["began"]),
        **numbers,
    )


def _part(name: str, dtype: Any, shape: list[int] | None, order: str | None) -> Part:
    return Part(str(name), dtype, None if shape is None else tuple(map(int, shape)), order)
