import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    def layer(size):
        class Layer(Exception):
            def __init__(self):
                super().__init__(size)

        return Layer

    layers = []
    for step in comm.steps(STEPS):
        layers.append(layer(comm.allreduce(step)))
    return [one().args for one in layers], layers


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
