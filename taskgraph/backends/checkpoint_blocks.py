"""The blocks of a checkpoint file that an earlier file contains already.

Much of the state of a long job never changes. So a file may build on that of an earlier checkpoint, its *base*: it
lists the blocks that the base contains, wherever they lie there, and has only the others itself.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import takewhile
from typing import Any, NamedTuple, TypeAlias

import xxhash

Memory: TypeAlias = "memoryview | bytes | bytearray"
"""A buffer of plain bytes."""

BLOCK = 64 << 10
"""Bytes of a block. The last one of a part may be shorter."""
DIGEST = 16
"""Bytes of the digest of a block."""


class Run(NamedTuple):
    """Consecutive blocks of a part that are consecutive in the base too."""

    part: int
    block: int
    """The number of the first block within its part."""
    blocks: int
    """How many."""
    base_part: int
    base_block: int


class BlockIndex:
    """Finds the blocks of a state by their content."""

    def __init__(self, parts: Iterable[Memory]) -> None:
        self._digests = [_digests(memory) for memory in parts]
        self._places: dict[bytes, tuple[int, int]] = {}
        for part, digests in enumerate(self._digests):
            for block, digest in enumerate(digests):
                self._places.setdefault(digest, (part, block))

    def encode(self) -> bytes:
        """Return the digests of all blocks, in their order."""
        return b"".join(digest for digests in self._digests for digest in digests)

    def find(self, later: BlockIndex) -> tuple[Run, ...]:
        """Return the blocks of a later state that this one has too, in few runs."""
        runs: list[Run] = []
        for part, digests in enumerate(later._digests):
            block = 0
            while block < len(digests):
                run = self._run(part, block, digests)
                if run is not None:
                    runs.append(run)
                block += 1 if run is None else run.blocks
        return tuple(runs)

    def _run(self, part: int, block: int, digests: list[bytes]) -> Run | None:
        """Return the run that begins with a block, or None. Most blocks are where they were."""
        base = self._digests[part] if part < len(self._digests) else []
        place = (part, block) if digests[block : block + 1] == base[block : block + 1] else None
        place = place or self._places.get(digests[block])
        if place is None:
            return None
        base = self._digests[place[0]][place[1] :]
        same = zip(digests[block:], base, strict=False)
        return Run(part, block, sum(1 for _ in takewhile(lambda pair: pair[0] == pair[1], same)), *place)


def _digests(memory: Memory) -> list[bytes]:
    view = memoryview(memory)
    return [xxhash.xxh3_128_digest(view[at : at + BLOCK]) for at in range(0, len(view), BLOCK)]


def own_ranges(lengths: Sequence[int], runs: Iterable[Run]) -> Iterator[tuple[int, int, int]]:
    """Yield what a file contains itself, in order: the number of a part, the first byte, and the one after the last."""
    of_part: dict[int, list[Run]] = {}
    for run in runs:
        of_part.setdefault(run.part, []).append(run)
    for part, length in enumerate(lengths):
        after = 0
        for run in of_part.get(part, ()):
            if after < run.block * BLOCK:
                yield part, after, run.block * BLOCK
            after = min((run.block + run.blocks) * BLOCK, length)
        if after < length:
            yield part, after, length


def read_runs(fields: Any, lengths: Sequence[int]) -> tuple[Run, ...]:
    """Return runs from the head of a file. Raises ValueError if they overlap, or do not fit its parts."""
    runs = tuple(Run(*map(int, numbers)) for numbers in fields)
    after = (0, 0)
    for run in runs:
        if (run.part, run.block) < after or run.part >= len(lengths) or min(run) < 0 or not run.blocks:
            raise ValueError(f"it has an invalid run of blocks: {run}")
        after = (run.part, run.block + run.blocks)
        if (after[1] - 1) * BLOCK >= lengths[run.part]:
            raise ValueError(f"it has a run of blocks beyond the end of a part: {run}")
    return runs
