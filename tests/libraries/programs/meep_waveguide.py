"""A pulse in a waveguide, with the spectrum of its flux. Meep's dump restores the fields, but not the spectrum."""

import meep as mp
import numpy as np  # added

import taskgraph as tg  # added


def write(sim, directory):  # added
    sim.dump(str(directory), dump_structure=False)  # added
    np.save(directory / f"flux{mp.my_rank()}.npy", sim.get_flux_data(flux))  # added


def read(sim, directory):  # added
    sim.load(str(directory), load_structure=False)  # added
    sim.load_flux_data(flux, mp.simulation.FluxData(*np.load(directory / f"flux{mp.my_rank()}.npy")))  # added


tg.register(mp.Simulation, write=write, read=read, collective=True, covers="meep")  # added

mp.verbosity(0)
sim = mp.Simulation(
    cell_size=mp.Vector3(12, 6),
    boundary_layers=[mp.PML(1.0)],
    geometry=[mp.Block(mp.Vector3(mp.inf, 1, mp.inf), material=mp.Medium(epsilon=12))],
    sources=[mp.Source(mp.GaussianSource(0.15, fwidth=0.3), component=mp.Ez, center=mp.Vector3(-4, 0))],
    resolution=10,
)
flux = sim.add_flux(0.15, 0.1, 3, mp.FluxRegion(center=mp.Vector3(4, 0), size=mp.Vector3(0, 2)))
sim.init_sim()
probe = []
for _ in tg.steps(30):
    sim.run(until=2)
    probe.append(sim.get_field_point(mp.Ez, mp.Vector3(2, 0)).real)
print("RESULT", sim.meep_time(), probe, mp.get_fluxes(flux))
