"""Cartesian grids of tasks: coordinates, neighbors, and halo exchange.

Stencil codes split an array over a grid of tasks. Each task surrounds its part with a border (the *halo*) that holds
copies of its neighbors' values. This module has the methods of mpi4py's ``Cartcomm`` that describe such a grid, and
`GridMethods.halo`, which updates the border.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.errors import UsageError
from taskgraph.loops.run.comm.collectives import describe


def balanced(size: int, dims: Sequence[int]) -> tuple[int, ...]:
    """Return the dimensions of a grid of `size` tasks, like ``MPI.Compute_dims``.

    Each 0 in `dims` is replaced by a factor of `size`. The factors are chosen greedily to be close to each other.

    Raises
    ------
    UsageError
        No grid with these dimensions has `size` tasks.
    """
    fixed = prod(extent for extent in dims if extent)
    free = sum(extent == 0 for extent in dims)
    if any(extent < 0 for extent in dims) or size % fixed or (not free and fixed != size):
        raise UsageError(
            f"dims={tuple(dims)} does not fit {size} tasks: the product has to be {size}; use 0 to have a dimension "
            "chosen for you"
        )
    found: list[int] = []
    rest = size // fixed
    # With `left` dimensions to fill, take the smallest divisor of `rest` that is at least its `left`-th root. This
    # tends to put the larger dimensions first, as MPI does.
    for left in range(free, 0, -1):
        found.append(min(one for one in range(1, rest + 1) if rest % one == 0 and one**left >= rest))
        rest //= found[-1]
    missing = iter(found)
    return tuple(extent or next(missing) for extent in dims)


class GridMethods:
    """The methods of a communicator whose tasks form a grid.

    Attributes
    ----------
    dims
        Number of tasks in each dimension. The last dimension varies fastest with the rank.
    periods
        Whether each dimension is periodic (wraps around).
    coords
        The coordinates of this task.
    """

    _dims: tuple[int, ...]
    _periods: tuple[bool, ...]
    _coords: tuple[int, ...]

    def _arrange(self, rank: int, dims: Sequence[int], periods: Sequence[bool]) -> None:
        """Set the layout of the grid, and compute this task's coordinates from its `rank`."""
        self._dims, self._periods = tuple(dims), tuple(periods)
        self._coords = tuple(self.Get_coords(rank))

    # Each access returns a new list, because the program may modify it, as in `there = grid.coords; there[0] += 1`.
    dims = property(lambda self: list(self._dims))
    periods = property(lambda self: [int(one) for one in self._periods])
    coords = property(lambda self: list(self._coords))

    def _neighbor(self, *offset: int) -> int | None:
        """Return the rank of the task at `offset` from this task, or None if that position is outside the grid."""
        place = [own + one for own, one in zip(self._coords, offset, strict=True)]
        for at, (one, extent) in enumerate(zip(place, self._dims, strict=True)):
            if self._periods[at]:
                place[at] = one % extent
            elif not 0 <= one < extent:
                return None
        return int(np.ravel_multi_index(place, self._dims))

    def halo(self: Any, array: NDArray[Any], width: int = 1) -> None:
        """Fill an array's border with the adjacent values from the neighboring tasks, including corners.

        All tasks must call this. A border without a neighbor is left unchanged.

        Parameters
        ----------
        array
            This task's part of a larger array. Its leading dimensions, one per grid dimension, have a border of `width`
            on each side.
        width
            The width of the border, in elements.

        Raises
        ------
        UsageError
            The array has too few dimensions, or is too small for the border.
        """
        if array.ndim < len(self._dims) or min(array.shape[: len(self._dims)]) < 3 * width or width < 1:
            raise UsageError(
                f"halo: an array of shape {array.shape} is too small for a border of width={width} in {self.ndim} "
                f"dimensions: it needs at least {3 * max(width, 1)} elements in each"
            )
        tag = self._numbered(describe("halo"))
        # Each exchange includes the borders that the earlier axes have filled. So a corner value reaches the diagonal
        # neighbor by way of a direct neighbor, and needs no message of its own.
        for axis in range(len(self._dims)):
            _exchange(self, tag, np.moveaxis(array, axis, 0), axis, width)

    def Get_coords(self, rank: int) -> list[int]:
        """Return the coordinates of the task with this `rank`."""
        return [int(one) for one in np.unravel_index(rank, self._dims)]

    def Get_cart_rank(self, coords: Sequence[int]) -> int:
        """Return the rank of the task at `coords`."""
        found = self._neighbor(*(there - here for there, here in zip(coords, self._coords, strict=True)))
        if found is None:
            raise UsageError(f"coords={tuple(coords)} are outside the grid {self._dims}")
        return found

    def Get_dim(self) -> int:
        """Return the number of dimensions."""
        return len(self._dims)

    def Get_topo(self) -> tuple[list[int], list[int], list[int]]:
        """Return `dims`, `periods` and `coords`."""
        return self.dims, self.periods, self.coords

    ndim = dim = property(Get_dim)
    topo = property(Get_topo)


def _exchange(members: Any, tag: int, array: NDArray[Any], axis: int, width: int) -> None:
    """Exchange borders with both neighbors along the grid's `axis`, which must be the first axis of `array`."""
    steps = [[side if at == axis else 0 for at in range(len(members._dims))] for side in (-1, 1)]
    below, above = (members._neighbor(*step) for step in steps)
    # After a failure, repeated sends are compared with the original ones. The borders along the other axes may be
    # uninitialized memory from `np.empty`, so only the `inner` part of each message is compared.
    inner = slice(None), *[slice(width, -width)] * (len(members._dims) - 1)
    if below is not None:
        members._say(tag, below, array[width : 2 * width], inner)
    if above is not None:
        members._say(tag, above, array[-2 * width : -width], inner)
        # Receive the upper border first. In a periodic dimension of two tasks, `above` and `below` are the same task,
        # and its first message is the one for our upper border.
        array[-width:] = members._hear(tag, above)
    if below is not None:
        array[:width] = members._hear(tag, below)
