import taskgraph as tg

TASKS = 3
STEPS = 9


class Cell:
    def __init__(self, at):
        self.at = at

    def __hash__(self):
        return hash(self.at)

    def __eq__(self, other):
        return self.at == other.at


def main(comm):
    cells = [Cell(at) for at in range(3)]
    energy = dict.fromkeys(cells, 0.0)
    for step in comm.steps(STEPS):
        energy[cells[step % 3]] += comm.allreduce(1.0)
        energy = {cell: energy[cell] for cell in cells}
    return [energy[cell] for cell in cells]


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
