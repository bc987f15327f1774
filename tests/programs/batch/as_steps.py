"""`plain.results` with `tg.steps`, with a cell on each rank. It also appends a line to ``epochs.txt`` in each step."""

import plain
from mpi4py import MPI

import taskgraph as tg

EPOCHS, SECONDS, SIZE = plain.arguments()
comm = MPI.COMM_WORLD
u = plain.first(comm.rank, SIZE)
for epoch in tg.steps(EPOCHS, name="cells"):
    if comm.rank == 0:
        plain.begin(epoch, SECONDS)
        with open("epochs.txt", "a") as file:
            print(epoch, file=file)
    edge = comm.sendrecv(u[:500].copy(), (comm.rank + 1) % comm.size, source=(comm.rank - 1) % comm.size)
    plain.advance(u, edge, epoch)
print(*plain.lines(comm.gather(plain.digest(u)) or ()), sep="\n")
