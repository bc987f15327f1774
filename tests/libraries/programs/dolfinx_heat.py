"""The heat equation with a source that grows, written to an XDMF file."""

import numpy as np
import ufl
from dolfinx import fem, io, mesh
from dolfinx.fem.petsc import LinearProblem
from mpi4py import MPI

import taskgraph as tg  # added

domain = mesh.create_unit_square(MPI.COMM_WORLD, 12, 12)
space = fem.functionspace(domain, ("Lagrange", 1))
old, source = fem.Function(space, name="u"), fem.Constant(domain, 0.0)
old.interpolate(lambda x: np.exp(-20 * ((x[0] - 0.5) ** 2 + (x[1] - 0.5) ** 2)))
walls = fem.dirichletbc(0.0, fem.locate_dofs_geometrical(space, lambda x: np.isclose(x[0], 0)), space)
u, v, dt = ufl.TrialFunction(space), ufl.TestFunction(space), 0.01
problem = LinearProblem(
    (u * v + dt * ufl.dot(ufl.grad(u), ufl.grad(v))) * ufl.dx,
    (old + dt * source) * v * ufl.dx,
    bcs=[walls],
    petsc_options_prefix="heat",
    petsc_options={"ksp_type": "cg", "pc_type": "jacobi"},
)
with io.XDMFFile(domain.comm, "heat.xdmf", "w") as file:
    file.write_mesh(domain)
for step in tg.steps(30):
    source.value += 0.1
    old.x.array[:] = problem.solve().x.array
    with io.XDMFFile(domain.comm, "heat.xdmf", "a") as file:
        file.write_function(old, dt * (step + 1))
total = domain.comm.allreduce(fem.assemble_scalar(fem.form(old * ufl.dx)))
if domain.comm.rank == 0:
    print("RESULT", total)
