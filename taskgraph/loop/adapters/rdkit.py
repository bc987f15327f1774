"""RDKit: the pickle of a molecule lacks its properties, and has its coordinates in single precision."""

from __future__ import annotations

from typing import Any

from taskgraph.loop.state.adapter import Adapter, adapt
from taskgraph.loop.state.kind import Reduced
from taskgraph.loop.state.origin import imported


def _reduce(molecule: Any, is_state: bool) -> Reduced | None:
    if vars(molecule):
        return None
    options = imported("rdkit.Chem.PropertyPickleOptions")
    return type(molecule), (molecule.ToBinary(options.AllProps | options.CoordsAsDouble),)


adapt(lambda cls: cls is imported("rdkit.Chem.Mol"), Adapter(reduce=_reduce))
