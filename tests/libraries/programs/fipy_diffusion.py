"""Implicit diffusion with a source that depends on the old value."""

from fipy import CellVariable, DiffusionTerm, Grid1D, TransientTerm, Variable

import taskgraph as tg  # added

mesh, time = Grid1D(nx=20, dx=1.0), Variable(0.0)
phi = CellVariable(mesh=mesh, value=0.0, hasOld=True)
phi.constrain(1 + time, mesh.facesLeft)
equation = TransientTerm() == DiffusionTerm(coeff=1 + phi.faceValue) - 0.1 * phi.old
for _ in tg.steps(30):
    time.setValue(time() + 0.5)
    phi.updateOld()
    for _sweep in range(2):
        equation.sweep(var=phi, dt=0.5)
print("RESULT", phi.value.round(11).tolist())  # the first sweep of an equation rounds in another way
