"""`plain.results` with `tg.pool`. An epoch is printed by its first call, so a recorded one is not printed again."""

import plain

import taskgraph as tg

EPOCHS, SECONDS, SIZE = plain.arguments()


def advanced(cell, u, edge, epoch):
    if cell == 0:
        plain.begin(epoch, SECONDS)
    plain.advance(u, edge, epoch)
    return u


def main(pool):
    numbers = range(plain.CELLS)
    cells = [plain.first(cell, SIZE) for cell in numbers]
    for epoch in range(EPOCHS):
        edges = [cells[cell - 1][:500].copy() for cell in numbers]
        cells = list(pool.map(advanced, numbers, cells, edges, [epoch] * plain.CELLS))
    return list(map(plain.digest, cells))


if __name__ == "__main__":
    print(*plain.lines(tg.pool(main, name="cells") or ()), sep="\n")
