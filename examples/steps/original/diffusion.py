"""Reaction and diffusion on a square, by implicit steps with PETSc's conjugate gradients.

Usage: mpirun -n 4 python diffusion.py
"""

import numpy as np
from petsc4py import PETSc

SIZE, STEPS, DT = 96, 300, 0.05


def main():
    grid = PETSc.DMDA().create([SIZE, SIZE], stencil_width=1)
    matrix, row, column = grid.createMat(), PETSc.Mat.Stencil(), PETSc.Mat.Stencil()
    (x0, x1), (y0, y1) = grid.getRanges()
    for j in range(y0, y1):
        for i in range(x0, x1):
            row.index = i, j
            matrix.setValueStencil(row, row, 1 + 4 * DT)
            for column.index in ((i - 1, j), (i + 1, j), (i, j - 1), (i, j + 1)):
                if all(0 <= at < SIZE for at in column.index[:2]):
                    matrix.setValueStencil(row, column, -DT)
    matrix.assemble()

    solver = PETSc.KSP().create()
    solver.setOperators(matrix)
    solver.setType("cg")
    solver.setTolerances(rtol=1e-10)

    u, source = grid.createGlobalVec(), grid.createGlobalVec()
    x, y = np.meshgrid(np.arange(x0, x1) - SIZE / 2, np.arange(y0, y1) - SIZE / 2)
    u.array[:] = np.exp(-(x**2 + y**2) / 20).ravel()

    iterations = 0
    for _ in range(STEPS):
        source.array[:] = u.array + DT * u.array * (1 - u.array)
        solver.solve(source, u)
        iterations += solver.getIterationNumber()
    PETSc.Sys.Print(f"the norm is {u.norm():.15f}, after {iterations} iterations")


if __name__ == "__main__":
    main()
