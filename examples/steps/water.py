"""A box of water at 300 K in OpenMM, with a trajectory and a log.

taskgraph run -n 1 water.py [STEPS]
"""

import sys

import openmm as mm
from openmm import app, unit

import taskgraph as tg

field, box = app.ForceField("tip3p.xml"), app.Modeller(app.Topology(), [])
box.addSolvent(field, boxSize=mm.Vec3(1.5, 1.5, 1.5))
system = field.createSystem(box.topology, nonbondedMethod=app.CutoffPeriodic, nonbondedCutoff=0.7)
integrator = mm.LangevinMiddleIntegrator(300 * unit.kelvin, 1 / unit.picosecond, 2 * unit.femtoseconds)
integrator.setRandomNumberSeed(1)
platform = mm.Platform.getPlatformByName("Reference")  # the others do not repeat their bits
simulation = app.Simulation(box.topology, system, integrator, platform)
simulation.context.setPositions(box.positions)
simulation.minimizeEnergy(maxIterations=20)
simulation.reporters.append(app.DCDReporter("water.dcd", 50))
simulation.reporters.append(app.StateDataReporter("water.csv", 10, step=True, potentialEnergy=True, temperature=True))
tg.protect(simulation)
simulation.step(int(sys.argv[1]) if sys.argv[1:] else 2000)
print("energy", simulation.context.getState(getEnergy=True).getPotentialEnergy())
