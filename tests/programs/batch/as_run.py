"""`plain.results` with `tg.run`."""

import plain

import taskgraph as tg

EPOCHS, SECONDS, SIZE = plain.arguments()


def cell(comm):
    u = plain.first(comm.rank, SIZE)
    for epoch in comm.steps(EPOCHS):
        if comm.rank == 0:
            plain.begin(epoch, SECONDS)
        edge = comm.sendrecv(u[:500].copy(), (comm.rank + 1) % comm.size, source=(comm.rank - 1) % comm.size)
        plain.advance(u, edge, epoch)
    return comm.gather(plain.digest(u))


print(*plain.lines(tg.run(cell, tasks=plain.CELLS, name="cells") or ()), sep="\n")
