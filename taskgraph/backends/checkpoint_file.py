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
from dataclasses import asdict, dataclass, replace
from typing import Any, NamedTuple, Protocol

import numpy as np
import xxhash

from taskgraph.backends.checkpoint_blocks import BLOCK, DIGEST, BlockIndex, Memory, Run, own_ranges, read_runs
from taskgraph.errors import CheckpointDamaged
from taskgraph.ids import Epoch, Generation, TaskId
from taskgraph.program.on_commit import CALLS

_MAGIC = b"tgckpt3\n"
_FORMATS = {b"tgckpt1\n": 2, _MAGIC: 3}
_LEAD = struct.Struct("<8sQ")
_CHECK = 16
_CHUNK = 64 * BLOCK
_MOST_HEAD = 64 << 20


class Stream(Protocol):
    """An open file."""

    def read(self, size: int = -1, /) -> bytes:
        """Return up to `size` bytes; an empty string at the end of the file."""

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


WAITING = Part(CALLS)
"""The part with the pickled calls that wait for a commit. A job that resumes from the file makes these calls."""

LOOP = Part("(state of a loop)")
"""One of the parts without a name that the state of a loop consists of (`SavedParts`)."""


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
    runs: tuple[Run, ...] = ()
    format: int = 3

    def encode(self) -> bytes:
        """Return the bytes of the file that precede the first part."""
        body = json.dumps(asdict(self), separators=(",", ":")).encode()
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
        True if the job has ended in this state. Then all calls have been made.
    """
    at = len(state)
    has_calls = bool(len(contents[at])) and not final
    calls, more = contents[at : at + has_calls], contents[at + 1 :]
    return (*state, *[WAITING] * has_calls, *[LOOP] * len(more)), [*contents[:at], *calls, *more]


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
    own = (memoryview(parts[part])[start:stop] for part, start, stop in own_ranges(head.lengths, head.runs))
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
    return sum(stop - start for _, start, stop in own_ranges(head.lengths, head.runs))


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
        self._first_blocks = [0, *itertools.accumulate(-(-length // BLOCK) for length in self.head.lengths)]
        self._ranges = list(own_ranges(self.head.lengths, self.head.runs))
        first = size - _CHECK - own_bytes(self.head)
        self._positions = list(itertools.accumulate((stop - start for _, start, stop in self._ranges), initial=first))

    def _head(self, size: int) -> Head:
        lead = self._take(_LEAD.size)
        magic, length = _LEAD.unpack(lead)
        if magic not in _FORMATS:
            raise CheckpointDamaged("it is not a checkpoint file")
        if length > min(size, _MOST_HEAD):
            raise CheckpointDamaged(f"its head claims {length} bytes")
        body = self._take(length)
        try:
            head = replace(_decode(json.loads(body)), format=_FORMATS[magic])
        except (KeyError, TypeError, ValueError, AttributeError, RecursionError) as error:
            raise CheckpointDamaged(f"its head cannot be read: {error!r}") from error
        digests = DIGEST * sum(-(-one // BLOCK) for one in head.lengths)
        if _LEAD.size + length + (digests + _CHECK) * (head.format > 2) + own_bytes(head) + _CHECK != size:
            raise CheckpointDamaged(f"its size of {size} bytes does not match its head")
        if head.format > 2:
            self._digests = self._take(digests) if digests else b""
            if self._check.digest() != self._take(_CHECK):
                raise CheckpointDamaged("its head does not match its checksum")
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
            data, at = self._block(part, block), DIGEST * (self._first_blocks[part] + block)
            if xxhash.xxh3_128_digest(data) != self._digests[at : at + DIGEST]:
                raise CheckpointDamaged("its content does not match its checksum")
            found += memoryview(data)[max(start - block * BLOCK, 0) : stop - block * BLOCK]
        return found

    def _block(self, part: int, block: int) -> bytes:
        """Return a block from this file, or from its base."""
        start = block * BLOCK
        at = bisect.bisect_right(self._ranges, (part, start), key=lambda one: one[:2]) - 1
        if at >= 0 and self._ranges[at][0] == part and start < self._ranges[at][2]:
            self._stream.seek(self._positions[at] + start - self._ranges[at][1])
            return self._stream.read(min(BLOCK, self._ranges[at][2] - start))
        at = bisect.bisect_right(self.head.runs, (part, block), key=lambda run: run[:2]) - 1
        if self.base is None or at < 0:
            raise CheckpointDamaged(f"it lacks block {block} of part {part}")
        run = self.head.runs[at]
        return self.base._block(run.base_part, run.base_block + block - run.block)

    def fill(self, targets: Sequence[Memory]) -> None:
        """Copy each part into a target of its length. After CheckpointDamaged the content of the targets is invalid."""
        views = [memoryview(target) for target in targets]
        for part, start, stop in own_ranges(self.head.lengths, self.head.runs):
            for chunk in self._chunks(stop - start):
                views[part][start : start + len(chunk)] = chunk
                start += len(chunk)
        self._finish()
        if self.base is not None:
            self.base.copy(self.head.runs, views)

    def copy(self, runs: Sequence[Run], targets: Sequence[memoryview]) -> None:
        """Copy blocks into the parts of a later state that has them as well."""
        wanted: dict[tuple[int, int], list[tuple[int, int]]] = {}
        for run in runs:
            for i in range(run.blocks):
                wanted.setdefault((run.base_part, run.base_block + i), []).append((run.part, run.block + i))
        for part, length in enumerate(self.head.lengths):
            block = 0
            for chunk in self._chunks(length):
                view = memoryview(chunk)
                for at in range(0, len(chunk), BLOCK):
                    for target, to in wanted.pop((part, block), ()):
                        _copy(view[at : at + BLOCK], targets[target][to * BLOCK : (to + 1) * BLOCK])
                    block += 1
        self._finish()
        if wanted:
            raise CheckpointDamaged(f"it lacks {len(wanted)} blocks that a later checkpoint refers to")

    def verify(self) -> None:
        """Read the file and check its checksum. Raises CheckpointDamaged."""
        for _ in self._chunks(own_bytes(self.head)):
            pass
        self._finish()
        if self.base is not None:
            self.base.verify()

    def _finish(self) -> None:
        expected = self._check.digest()
        if self._take(_CHECK) != expected or self._stream.read(1):
            raise CheckpointDamaged("its content does not match its checksum")

    def _chunks(self, length: int) -> Iterator[bytes]:
        while length > 0:
            chunk = self._take(min(length, _CHUNK))
            length -= len(chunk)
            yield chunk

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


def _copy(block: memoryview, into: memoryview) -> None:
    if len(block) != len(into):
        raise CheckpointDamaged(f"a block has {len(block)} bytes, not {len(into)}")
    into[:] = block


def _decode(fields: dict[str, Any]) -> Head:
    fields = {"made": 0, "base": "", "runs": (), **fields}  # format 1 has none of these
    numbers = {name: fields[name] for name in ("num_tasks", "task", "boundary", "generation", "delivered", "made")}
    lengths = tuple(fields["lengths"])
    if any(type(number) is not int for number in (*numbers.values(), *lengths)) or min(lengths, default=0) < 0:
        raise ValueError("it has an invalid number")
    parts = tuple(_part(*part) for part in fields["parts"])
    if len(parts) != len(lengths):
        raise ValueError(f"it has {len(lengths)} lengths for {len(parts)} parts")
    return Head(
        job=str(fields["job"]),
        run=str(fields["run"]),
        parts=parts,
        lengths=lengths,
        base=str(fields["base"]),
        runs=read_runs(fields["runs"], lengths),
        **numbers,
    )


def _part(name: str, dtype: Any, shape: list[int] | None, order: str | None) -> Part:
    return Part(str(name), dtype, None if shape is None else tuple(map(int, shape)), order)
