"""Shapely: the pickle of a geometry lacks its precision.

Tested with 2.2.
"""

from __future__ import annotations

from typing import Any

from taskgraph.adapters import declare, imported


def _reduce(geometry: Any) -> tuple[Any, ...] | None:
    grid = imported("shapely.get_precision")(geometry)
    return (_geometry, (geometry.__reduce__(), grid)) if grid else None


def _geometry(made: tuple[Any, ...], grid: float) -> object:
    return imported("shapely.set_precision")(made[0](*made[1]), grid, mode="pointwise")


declare("shapely.Geometry", reduce=_reduce)
