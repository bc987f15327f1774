"""A shear flow in a periodic box, with a scheme of two steps, a CFL condition and snapshots."""

import dedalus.public as d3
import numpy as np

import taskgraph as tg  # added

coords = d3.CartesianCoordinates("x", "z")
dist = d3.Distributor(coords, dtype=np.float64)
bases = [d3.RealFourier(coords[name], size=16, bounds=(0, 1), dealias=3 / 2) for name in "xz"]
p, tau = dist.Field(name="p", bases=bases), dist.Field(name="tau")
u = dist.VectorField(coords, name="u", bases=bases)
x, z = dist.local_grids(*bases)
nu = 1e-3
problem = d3.IVP([u, p, tau], namespace=locals())
problem.add_equation("dt(u) + grad(p) - nu*lap(u) = - u@grad(u)")
problem.add_equation("div(u) + tau = 0")
problem.add_equation("integ(p) = 0")
solver = problem.build_solver(d3.SBDF2)
solver.stop_iteration = 30
u["g"][0], u["g"][1] = np.sin(2 * np.pi * z), 0.1 * np.sin(2 * np.pi * x)
snapshots = solver.evaluator.add_file_handler("snapshots", iter=2, max_writes=4)
snapshots.add_task(-d3.div(d3.skew(u)), name="vorticity")
cfl = d3.CFL(solver, initial_dt=1e-2, cadence=3, safety=0.2, max_change=1.5, max_dt=0.1)
cfl.add_velocity(u)
flow = d3.GlobalFlowProperty(solver, cadence=4)
flow.add_property(u @ u, name="energy")
peaks = []
for _ in tg.steps(30):
    solver.step(cfl.compute_timestep())
    peaks.append(flow.max("energy"))
total = dist.comm.allreduce((u["c"] ** 2).sum())
if dist.comm.rank == 0:
    print("RESULT", solver.iteration, solver.sim_time, total, peaks)
