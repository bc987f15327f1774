"""RDKit: the pickle of a molecule lacks its properties, and has its coordinates in single precision.

Tested with 2026.9.
"""

from __future__ import annotations

from typing import Any

from taskgraph.adapters import declare, imported


def _reduce(molecule: Any) -> tuple[Any, ...] | None:
    if vars(molecule):
        return None
    options = imported("rdkit.Chem.PropertyPickleOptions")
    return type(molecule), (molecule.ToBinary(options.AllProps | options.CoordsAsDouble),)


declare(lambda cls: cls is imported("rdkit.Chem.Mol"), reduce=_reduce)
