"""The distributed arrays of libraries are redistributed without a rule."""

from __future__ import annotations

import importlib.util

import pytest

from tests.helpers.scripts import run, twin
from tests.loops.steps.test_other_ranks import write

VECTORS = """
    from petsc4py import PETSc

    grid = PETSc.DMDA().create((7, 6), dof=2)
    plain, on_grid = PETSc.Vec().createMPI(11), grid.createGlobalVec()
    plain.setArray(np.arange(*plain.getOwnershipRange(), dtype=float))
    (left, right), (low, high) = grid.getRanges()
    on_grid.setArray(np.arange(84.0).reshape(6, 7, 2)[low:high, left:right].ravel())
    for step in tg.steps(9, other_ranks=True):
        stop_at(3, step)
        for vector in plain, on_grid:
            vector.setArray(np.cos(vector.getArray()) + vector.getArray())
    natural = grid.createNaturalVec()
    grid.globalToNatural(on_grid, natural)
    say([np.concatenate(comm.allgather(one.getArray())).tolist() for one in (plain, natural)])
"""
STEPPERS = """
    from petsc4py import PETSc

    def slope(ts, t, u, f):
        f.array[:] = np.cos(t) - 0.1 * u.array_r

    def stepper(grid):
        ts = PETSc.TS().create()
        ts.setDM(grid)
        ts.setType("euler")
        ts.setRHSFunction(slope, grid.createGlobalVec())
        ts.setTimeStep(0.125)
        ts.setMaxTime(1e9)
        ts.setExactFinalTime(ts.ExactFinalTime.STEPOVER)
        u = grid.createGlobalVec()
        (left, right), (low, high) = grid.getRanges()
        u.array[:] = np.arange(42.0).reshape(6, 7)[low:high, left:right].ravel()
        return ts, u

    def whole(u):
        natural = u.getDM().createNaturalVec()
        u.getDM().globalToNatural(u, natural)
        return np.concatenate(comm.allgather(natural.getArray())).round(10).tolist()

    (stepping, hidden), (solving, u) = (stepper(PETSc.DMDA().create((7, 6))) for _ in range(2))
    stepping.setSolution(hidden)  # no variable that is read later leads to it
    stepping.setUp()
    for step in tg.steps(9, other_ranks=True):
        stop_at(3, step)
        stepping.step()
        solving.setMaxSteps(2 * step + 2)
        solving.solve(u)
    say(stepping.getTime(), solving.getTime(), whole(stepping.getSolution()), whole(u))
"""
PENCILS = """
    from mpi4py_fft import DistArray

    u = DistArray((2, 5, 6, 4), rank=1)
    u[...] = np.arange(240.0).reshape(2, 5, 6, 4)[u.local_slice()]
    v = u.copy()
    for step in tg.steps(9, other_ranks=True):
        stop_at(3, step)
        u += np.cos(u)
        v = v + u
    whole = np.zeros((2, *u.global_shape))
    whole[(0, *u.local_slice())], whole[(1, *u.local_slice())] = u, v
    say(comm.allreduce(whole).round(12).tolist())
"""


@pytest.mark.soak
@pytest.mark.parametrize(("old", "new"), [(2, 3), (4, 2), (2, 1)])
@pytest.mark.parametrize(
    ("library", "source"),
    [("petsc4py", VECTORS), ("petsc4py", STEPPERS), ("mpi4py_fft", PENCILS)],
    ids=["Vec", "TS", "DistArray"],
)
def test_each_rank_gets_its_part_of_the_whole(tmp_path, library, source, old, new):
    if importlib.util.find_spec(library) is None:
        pytest.skip(f"{library} is missing: make conda-test")
    script = write(tmp_path, source)
    expected = twin(tmp_path / "plain", source, ranks=1).stdout
    assert run(script, ranks=old, checkpoint="saved", env={"JOB_STOPS": ""}).status == 75
    done = run(script, ranks=new, checkpoint="saved")
    assert (done.status, done.stdout) == (0, expected), done
    assert "redistributed" in done.stderr
