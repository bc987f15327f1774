"""A loop program with types, for mypy alone. Under ``--strict`` an ignored error that is none is an error itself."""

from __future__ import annotations

from typing import Any, assert_type

import taskgraph as tg


class Solver:
    def get_state(self) -> list[float]:
        return []

    def set_state(self, state: list[float]) -> None:
        pass


def fit(comm: tg.Comm) -> None:
    assert_type(comm.rank, int)
    assert_type(comm.allgather(comm.size), list[Any])
    assert_type(comm.Dup(), tg.Comm)
    assert_type(tg.scratch({"step": 0.0}), dict[str, float])
    for step in comm.steps(10):
        assert_type(step, int)
        comm.allreduce(step)
        comm.alreduce(step)  # type: ignore[attr-defined]
        comm.Iallreduce(step)  # type: ignore[attr-defined]
        comm.send(step, dest="next")  # type: ignore[arg-type]
        comm.grid((0, 0)).hallo()  # type: ignore[attr-defined]


def main() -> None:
    tg.register(Solver, save=Solver.get_state, restore=lambda solver, state: solver.set_state(state))
    tg.register(Solver, save=lambda solver: solver.getstate(), make=Solver)  # type: ignore[attr-defined]
    tg.register("petsc4py.PETSc.KSP", scratch=True)
    tg.register_global("counter", save=lambda: 1, restore=print)
    tg.register_global("counter", save=lambda: 1)  # type: ignore[call-arg]
    tg.run(fit, tasks=2)
