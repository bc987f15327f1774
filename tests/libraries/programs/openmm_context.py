"""A chain that is annealed, and whose first bond is stretched in one of the steps."""

import openmm as mm

import taskgraph as tg  # added

system, bonds = mm.System(), mm.HarmonicBondForce()
for _ in range(10):
    system.addParticle(12.0)
for atom in range(9):
    bonds.addBond(atom, atom + 1, 0.15, 1000.0)
system.addForce(bonds)
integrator = mm.LangevinMiddleIntegrator(600, 1, 0.002)
integrator.setRandomNumberSeed(1)
context = mm.Context(system, integrator, mm.Platform.getPlatformByName("Reference"))
context.setPositions([mm.Vec3(0.15 * atom, 0, 0) for atom in range(10)])
for step in tg.steps(30):
    integrator.step(20)
    integrator.setTemperature(integrator.getTemperature() * 0.95)
    if step == 3:
        bonds.setBondParameters(0, 0, 1, 0.3, 1000.0)
        bonds.updateParametersInContext(context)
print("RESULT", context.getState(getEnergy=True).getPotentialEnergy())
