"""Two planets, with an archive that REBOUND writes by itself."""

import rebound

import taskgraph as tg  # added

simulation = rebound.Simulation()
simulation.add(m=1.0)
simulation.add(m=1e-3, a=1.0, e=0.1)
simulation.add(m=1e-3, a=1.6, e=0.2)
simulation.move_to_com()
simulation.save_to_file("archive.bin", interval=7.0, delete_file=True)
planets, distances = simulation.particles, []
for step in tg.steps(30):
    simulation.integrate(5.0 * (step + 1))
    distances.append(planets[1].d)
print("RESULT", distances, [one.particles[2].x for one in rebound.Simulationarchive("archive.bin")])
