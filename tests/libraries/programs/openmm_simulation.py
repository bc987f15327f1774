"""Argon in a box, heated in stages, with OpenMM's reporters."""

import openmm as mm
from openmm import app, unit

import taskgraph as tg  # added

topology, system, force = app.Topology(), mm.System(), mm.NonbondedForce()
residue = topology.addResidue("AR", topology.addChain())
for _ in range(64):
    topology.addAtom("Ar", app.element.argon, residue)
    system.addParticle(39.9)
    force.addParticle(0.0, 0.34, 0.99)
force.setNonbondedMethod(force.CutoffPeriodic)
system.setDefaultPeriodicBoxVectors((2.4, 0, 0), (0, 2.4, 0), (0, 0, 2.4))
system.addForce(force)
integrator = mm.LangevinMiddleIntegrator(100 * unit.kelvin, 1 / unit.picosecond, 0.004 * unit.picoseconds)
integrator.setRandomNumberSeed(1)
simulation = app.Simulation(topology, system, integrator, mm.Platform.getPlatformByName("Reference"))
simulation.context.setPositions([mm.Vec3(i % 4, i // 4 % 4, i // 16) * 0.6 for i in range(64)])
simulation.reporters.append(app.DCDReporter("frames.dcd", 7))
simulation.reporters.append(app.StateDataReporter("log.csv", 3, step=True, potentialEnergy=True, temperature=True))
tg.protect(simulation)  # added
simulation.step(8)
integrator.setTemperature(300)
simulation.step(45)
print("RESULT", simulation.currentStep, simulation.context.getState(getEnergy=True).getKineticEnergy())
