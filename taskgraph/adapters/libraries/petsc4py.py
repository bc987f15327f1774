"""PETSc, for `taskgraph.steps`: vectors, sparse matrices and the clock of a `TS` are saved. The rest is made again.

Tested with 3.24.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from taskgraph.adapters import declare
from taskgraph.state.register import register


def _save_vector(vector: Any) -> dict[str, Any]:
    """Return the part of this rank. A vector that was destroyed, or has no type yet, has none."""
    if not vector or vector.getType() in (None, "nest"):
        return {}
    return {"array": np.array(vector.getArray(readonly=True))}


def _restore_vector(vector: Any, state: dict[str, Any]) -> None:
    if state:
        vector.setArray(state["array"])


def _save_matrix(matrix: Any) -> dict[str, Any]:
    if not matrix or not matrix.assembled or matrix.getType() not in ("seqaij", "mpiaij"):
        return {}
    return dict(zip(("indptr", "indices", "data"), matrix.getValuesCSR(), strict=True))


def _restore_matrix(matrix: Any, state: dict[str, Any]) -> None:
    if state:
        matrix.setValuesCSR(state["indptr"], state["indices"], state["data"])
        matrix.assemble()


def _save_stepper(stepper: Any) -> dict[str, Any]:
    if not stepper:
        return {}
    clock = {"time": stepper.getTime(), "dt": stepper.getTimeStep(), "step": stepper.getStepNumber()}
    return clock | {"solution": _save_vector(stepper.getSolution())}


def _restore_stepper(stepper: Any, state: dict[str, Any]) -> None:
    if state:
        stepper.setTime(state["time"])
        stepper.setTimeStep(state["dt"])
        stepper.setStepNumber(state["step"])
        _restore_vector(stepper.getSolution(), state["solution"] if stepper.getSolution() else {})


register("petsc4py.PETSc.Vec", save=_save_vector, restore=_restore_vector, steps_only=True)
register("petsc4py.PETSc.Mat", save=_save_matrix, restore=_restore_matrix, steps_only=True)
register("petsc4py.PETSc.TS", save=_save_stepper, restore=_restore_stepper, steps_only=True)
for _name in ("Object", "Comm", "Options"):
    declare(f"petsc4py.PETSc.{_name}", handle=True)
