"""Shapely: the pickle of a geometry lacks its precision."""

from __future__ import annotations

from typing import Any

from taskgraph.loop.state.adapter import Adapter, adapt
from taskgraph.loop.state.kind import Reduced
from taskgraph.loop.state.origin import imported


def _reduce(geometry: Any, is_state: bool) -> Reduced | None:
    grid = imported("shapely.get_precision")(geometry)
    return (_geometry, (geometry.__reduce__(), grid)) if grid else None


def _geometry(made: Reduced, grid: float) -> object:
    return imported("shapely.set_precision")(made[0](*made[1]), grid, mode="pointwise")


adapt("shapely.Geometry", Adapter(reduce=_reduce))
