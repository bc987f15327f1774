import dataclasses

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    @dataclasses.dataclass(eq=False)
    class Node:
        name: str
        near: list = dataclasses.field(default_factory=list)

    first = None
    for step in comm.steps(STEPS):
        if step == 1:
            first, last = Node("first"), None
            for number in range(1000):
                last = Node(f"{number}", [last])
            first.near = [last, first]
        comm.barrier()
    return first.near[1] is first


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
