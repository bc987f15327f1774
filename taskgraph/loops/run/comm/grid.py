"""Tasks in a grid: coordinates, neighbors, and the exchange of the borders of their arrays."""

from __future__ import annotations

from collections.abc import Sequence
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.errors import UsageError
from taskgraph.loops.run.comm.collectives import describe


def balanced(size: int, dims: Sequence[int]) -> tuple[int, ...]:
    """Return the extents of a grid with `size` tasks, as even as possible in place of each 0.

    Raises
    ------
    UsageError
        No extents fit.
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
    for left in range(free, 0, -1):  # the largest divisor first, as MPI does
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
        Whether each dimension is a ring.
    coords
        The coordinates of this task.
    """

    _dims: tuple[int, ...]
    _periods: tuple[bool, ...]
    _coords: tuple[int, ...]

    def _arrange(self, rank: int, dims: Sequence[int], periods: Sequence[bool]) -> None:
        """Make a grid of the tasks, in which this one has a rank."""
        self._dims, self._periods = tuple(dims), tuple(periods)
        self._coords = tuple(self.Get_coords(rank))

    # The program may change the lists, as in `there = grid.coords; there[0] += 1`.
    dims = property(lambda self: list(self._dims))
    periods = property(lambda self: [int(one) for one in self._periods])
    coords = property(lambda self: list(self._coords))

    def neighbor(self, *offset: int) -> int | None:
        """Return the rank of the task at an offset from this one, or None beyond a border."""
        if len(offset) != len(self._dims):
            raise UsageError(f"neighbor{offset}: the grid has {len(self._dims)} dimensions")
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
        for axis in range(len(self._dims)):  # one after the other: so the corners travel over two neighbors
            _exchange(self, tag, np.moveaxis(array, axis, 0), axis, width)

    def Get_coords(self, rank: int) -> list[int]:
        """Return the coordinates of a task."""
        return [int(one) for one in np.unravel_index(rank, self._dims)]

    def Get_cart_rank(self, coords: Sequence[int]) -> int:
        """Return the rank of a task."""
        found = self.neighbor(*(there - here for there, here in zip(coords, self._coords, strict=True)))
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
    """Exchange the borders along the first axis of an array."""
    steps = [[side if at == axis else 0 for at in range(len(members._dims))] for side in (-1, 1)]
    below, above = (members.neighbor(*step) for step in steps)
    inner = slice(None), *[slice(width, -width)] * (len(members._dims) - 1)  # borders may come from `np.empty`
    if below is not None:
        members._say(tag, below, array[width : 2 * width], inner)
    if above is not None:
        members._say(tag, above, array[-2 * width : -width], inner)
        array[-width:] = members._hear(tag, above)  # in a ring of two, the first message comes from above
    if below is not None:
        array[:width] = members._hear(tag, below)
