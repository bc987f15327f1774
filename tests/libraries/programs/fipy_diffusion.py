"""Implicit diffusion with a source that depends on the old value."""

from fipy import CellVariable, DiffusionTerm, Grid1D, TransientTerm, Variable

import taskgraph as tg  # added

mesh, time = Grid1D(nx=20, dx=1.0), Variable(0.0)
phi = CellVariable(mesh=mesh, value=0.0, hasOld=True)
phi.constrain(time, mesh.facesLeft)
equation = TransientTerm() == DiffusionTerm(coeff=1 + phi.faceValue) - 0.1 * phi.old
frames = []
for step in tg.steps(30):
    if step == 3:
        frames.append(phi.copy())
    time.setValue(time() + 0.5)
    phi.updateOld()
    for _sweep in range(2):
        equation.sweep(var=phi, dt=0.5)
print("RESULT", phi.value.tolist(), frames[0].value.sum())
