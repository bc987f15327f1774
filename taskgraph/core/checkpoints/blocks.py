"""The blocks of a checkpoint file that another file contains.

Much of the state of a long job never changes. So a file may build on that of an earlier checkpoint, its *base*: it
lists the blocks that the base contains, wherever they lie there, and has only the others itself.

Tasks that train one model have most of their state in common. So a file may also leave out whole *pieces*, and name for
each the task of the same checkpoint whose *share* it is.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import takewhile
from typing import Any, TypeAlias

import xxhash

from taskgraph.data_classes import NamedTuple
from taskgraph.ids import TaskId

Memory: TypeAlias = "memoryview | bytes | bytearray"
"""A buffer of plain bytes."""

KnownBlocks: TypeAlias = dict[int, list[bytes]]
"""The digests of the blocks of some parts, by the id of each part. Whoever owns it keeps these parts alive."""

BLOCK = 64 << 10
"""Bytes of a block. The last one of a part may be shorter."""
DIGEST = 16
"""Bytes of the digest of a block."""
PIECE = 16
"""Blocks of a piece. The last one of a part may have fewer."""
PIECE_BYTES = PIECE * BLOCK


class BlockPiece(NamedTuple):
    """Consecutive blocks of a part, and the digest of their digests."""

    part: int
    block: int
    blocks: int
    digest: bytes


class Share(NamedTuple):
    """A piece that the file of another task contains, somewhere."""

    part: int
    block: int
    blocks: int
    task: TaskId


class BlockRun(NamedTuple):
    """Consecutive blocks of a part that are consecutive in the base too."""

    part: int
    block: int
    """The number of the first block within its part."""
    blocks: int
    """How many."""
    base_part: int
    base_block: int


class BlockIndex:
    """Finds the blocks of a state by their content. It reads only the parts that are not `known`, and adds them."""

    def __init__(self, parts: Sequence[Memory], known: KnownBlocks | None = None) -> None:
        known = {} if known is None else known
        known.update({id(memory): _digests(memory) for memory in parts if id(memory) not in known})
        self._digests = [known[id(memory)] for memory in parts]

    @classmethod
    def decode(cls, digests: Iterable[bytes]) -> BlockIndex:
        """Return the index of a state, given the joined digests of the blocks of each part."""
        index = cls(())
        index._digests = [[part[at : at + DIGEST] for at in range(0, len(part), DIGEST)] for part in digests]
        return index

    @cached_property
    def _places(self) -> dict[bytes, tuple[int, int]]:
        places: dict[bytes, tuple[int, int]] = {}
        for part, digests in enumerate(self._digests):
            for block, digest in enumerate(digests):
                places.setdefault(digest, (part, block))
        return places

    def encode(self) -> bytes:
        """Return the digests of all blocks, in their order."""
        return b"".join(digest for digests in self._digests for digest in digests)

    def pieces(self) -> Iterator[BlockPiece]:
        """Yield the pieces of all parts."""
        return pieces_of(b"".join(digests) for digests in self._digests)

    def find(self, later: BlockIndex, shares: Iterable[Share] = ()) -> tuple[BlockRun, ...]:
        """Return the blocks of a later state that this one has too, in few runs, without the shares of others."""
        runs: list[BlockRun] = []
        wanted = [list(digests) for digests in later._digests]
        for part, block, blocks, _ in shares:
            wanted[part][block : block + blocks] = [b""] * blocks
        for part, digests in enumerate(wanted):
            block = 0
            while block < len(digests):
                run = self._run(part, block, digests)
                if run is not None:
                    runs.append(run)
                block += 1 if run is None else run.blocks
        return tuple(runs)

    def _run(self, part: int, block: int, digests: list[bytes]) -> BlockRun | None:
        """Return the run that begins with a block, or None. Most blocks are where they were."""
        base = self._digests[part] if part < len(self._digests) else []
        place = (part, block) if digests[block : block + 1] == base[block : block + 1] else None
        place = place or self._places.get(digests[block])
        if place is None:
            return None
        base = self._digests[place[0]][place[1] :]
        same = zip(digests[block:], base, strict=False)
        return BlockRun(part, block, sum(1 for _ in takewhile(lambda pair: pair[0] == pair[1], same)), *place)


def _digests(memory: Memory) -> list[bytes]:
    view = memoryview(memory)
    return [xxhash.xxh3_128_digest(view[at : at + BLOCK]) for at in range(0, len(view), BLOCK)]


def pieces_of(digests: Iterable[bytes]) -> Iterator[BlockPiece]:
    """Yield the pieces of a state, given the digests of the blocks of each part."""
    for part, of_part in enumerate(digests):
        for at in range(0, len(of_part), PIECE * DIGEST):
            some = of_part[at : at + PIECE * DIGEST]
            yield BlockPiece(part, at // DIGEST, len(some) // DIGEST, xxhash.xxh3_128_digest(some))


def holders_of(digests: Mapping[TaskId, bytes]) -> dict[bytes, list[TaskId]]:
    """Return the tasks that have each piece, given the digests of the pieces of each task."""
    holders: dict[bytes, list[TaskId]] = {}
    for task, of_task in sorted(digests.items()):
        for digest in {of_task[at : at + DIGEST] for at in range(0, len(of_task), DIGEST)}:
            holders.setdefault(digest, []).append(task)
    return holders


def shares_of(
    task: TaskId, pieces: Iterable[BlockPiece], holders: Mapping[bytes, Sequence[TaskId]]
) -> tuple[Share, ...]:
    """Return the pieces of a task that others write. The digest of a piece chooses among its holders, evenly."""
    shares = []
    for part, block, blocks, digest in pieces:
        tasks = holders.get(digest, [task])
        shares.append(Share(part, block, blocks, tasks[int.from_bytes(digest, "little") % len(tasks)]))
    return tuple(share for share in shares if share.task != task)


def own_ranges(lengths: Sequence[int], runs: Iterable[BlockRun | Share]) -> Iterator[tuple[int, int, int]]:
    """Yield what a file contains itself, in order: the number of a part, the first byte, and the one after the last."""
    of_part: dict[int, list[BlockRun | Share]] = {}
    for run in sorted(runs):
        of_part.setdefault(run.part, []).append(run)
    for part, length in enumerate(lengths):
        after = 0
        for run in of_part.get(part, ()):
            if after < run.block * BLOCK:
                yield part, after, run.block * BLOCK
            after = min((run.block + run.blocks) * BLOCK, length)
        if after < length:
            yield part, after, length


def read_runs(fields: Any, lengths: Sequence[int]) -> tuple[BlockRun, ...]:
    """Return runs from the head of a file. Raises ValueError if they overlap, or do not fit its parts."""
    runs = tuple(BlockRun(*map(int, numbers)) for numbers in fields)
    _check(runs, lengths)
    return runs


def read_shares(fields: Any, lengths: Sequence[int], runs: Sequence[BlockRun]) -> tuple[Share, ...]:
    """Return shares from the head of a file. Raises ValueError like `read_runs`, and if they overlap its runs."""
    shares = tuple(sorted(Share(*map(int, numbers)) for numbers in fields))
    _check(sorted([*runs, *shares]), lengths)
    return shares


def _check(runs: Iterable[BlockRun | Share], lengths: Sequence[int]) -> None:
    after = (0, 0)
    for run in runs:
        if (run.part, run.block) < after or run.part >= len(lengths) or min(run) < 0 or not run.blocks:
            raise ValueError(f"it has an invalid run of blocks: {run}")
        after = (run.part, run.block + run.blocks)
        if (after[1] - 1) * BLOCK >= lengths[run.part]:
            raise ValueError(f"it has a run of blocks beyond the end of a part: {run}")
