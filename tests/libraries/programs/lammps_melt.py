"""A Lennard-Jones crystal melts under a thermostat, with a dump."""

from lammps import lammps
from mpi4py import MPI

import taskgraph as tg  # added

lmp = lammps(cmdargs=["-screen", "none", "-log", "none"])
lmp.commands_string("""
units lj
atom_style atomic
lattice fcc 0.8442
region box block 0 5 0 5 0 5
create_box 1 box
create_atoms 1 box
mass 1 1.0
velocity all create 3.0 87287 loop geom
pair_style lj/cut 2.5
pair_coeff 1 1 1.0 1.0 2.5
neighbor 0.3 bin
neigh_modify every 5 delay 0 check no
fix 1 all nvt temp 1.5 1.5 0.5
dump 1 all atom 20 melt.dump
dump_modify 1 sort id
""")
energies = []
for _ in tg.steps(30):
    lmp.command("run 10")
    energies.append(lmp.get_thermo("pe"))
if MPI.COMM_WORLD.rank == 0:
    print("RESULT", energies)
