"""How the trained parameters are divided among the tasks.

Fused optimizers round the end of a tensor differently from its middle. So the cuts follow from the names and sizes of
the parameters and from the number of tasks, and never from the ranks or from the order within the optimizer.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, TypeAlias

CHUNK_ON_CPU, CHUNK_ON_DEVICE = 1 << 18, 1 << 24
"""The most elements of a chunk. On a CPU its temporaries then stay in the cache, and a GPU needs few launches."""

_ALIGNMENT = 16
"""Rows have a multiple of this many elements, which lets a collective deliver them without a copy."""

Chunk: TypeAlias = tuple[str, int, int]
"""The name of a parameter, and the start and stop of some elements in the order of its memory."""


class ParameterLayout(NamedTuple):
    """The parameters that have required a gradient at some time.

    Attributes
    ----------
    sliced
        The names and sizes of those whose optimizer is divided. Their gradients form a matrix with a row for each task.
    whole, sparse
        The names of those that each process steps as a whole, with a dense or a sparse gradient.
    """

    sliced: tuple[tuple[str, int], ...] = ()
    whole: tuple[str, ...] = ()
    sparse: tuple[str, ...] = ()
    tasks: int = 1
    longest_chunk: int = CHUNK_ON_CPU

    @property
    def dense(self) -> list[str]:
        """The names of the parameters with dense gradients, the sliced ones first."""
        return [*dict(self.sliced), *self.whole]

    @property
    def width(self) -> int:
        """The number of elements in a row."""
        return -(-sum(size for _, size in self.sliced) // (self.tasks * _ALIGNMENT)) * _ALIGNMENT

    def rows(self) -> list[list[Chunk]]:
        """Return the chunks of each task."""
        return cut(self.sliced, self.tasks, self.width, self.longest_chunk)


def cut(sizes: Iterable[tuple[str, int]], tasks: int, width: int, longest: int) -> list[list[Chunk]]:
    """Lay parameters end to end, and return the chunks in each row of `width` elements."""
    rows: list[list[Chunk]] = [[] for _ in range(tasks)]
    position = 0
    for name, size in sizes:
        start = 0
        while start < size:
            task, column = divmod(position + start, width)
            stop = min(size, start + longest, start + width - column)
            rows[task].append((name, start, stop))
            start = stop
        position += size
    return rows
