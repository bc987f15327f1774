"""A wave in two dimensions, ten time steps for each call of the operator."""

from devito import Eq, Function, Grid, Operator, TimeFunction, configuration, solve

import taskgraph as tg  # added

configuration["log-level"] = "ERROR"
grid = Grid(shape=(32, 32))
u, speed = TimeFunction(name="u", grid=grid, time_order=2, space_order=2), Function(name="c", grid=grid)
u.data[:, 14:18, 14:18], speed.data[:] = 1.0, 1.0
operator = Operator(Eq(u.forward, solve(u.dt2 - speed**2 * u.laplace, u.forward)))
for step in tg.steps(30):
    operator.apply(time_m=10 * step + 1, time_M=10 * step + 10, dt=0.005)
    speed.data[:] *= 0.99
print("RESULT", float((u.data**2).sum()))
