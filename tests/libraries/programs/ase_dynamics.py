"""Copper is relaxed, and then kept at a temperature."""

import numpy as np
from ase import units
from ase.build import bulk
from ase.calculators.emt import EMT
from ase.md.langevin import Langevin
from ase.optimize import BFGS

import taskgraph as tg  # added

atoms = bulk("Cu", cubic=True) * (2, 1, 1)
atoms.rattle(0.05, seed=1)
atoms.calc = EMT()
relaxation = BFGS(atoms, trajectory="relaxed.traj", logfile=None)
tg.protect(relaxation)  # added
converged = relaxation.run(fmax=0.1)
random = np.random.default_rng(1)
dynamics = Langevin(
    atoms,
    2 * units.fs,
    temperature_K=300,
    friction=0.01,
    rng=random,
    fixcm=False,
    trajectory="md.traj",
    logfile="md.log",
)
energies = []
dynamics.attach(lambda: energies.append(atoms.get_total_energy()), interval=4)
tg.protect(dynamics)  # added
dynamics.run(30)
print("RESULT", converged, relaxation.nsteps, energies)
