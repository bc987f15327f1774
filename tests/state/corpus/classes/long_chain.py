import weakref

import taskgraph as tg

TASKS = 1
STEPS = 6


class Node:
    def __init__(self, parent=None):
        self.parent, self.children, self.count = parent and weakref.ref(parent), [], 0

    def add(self):
        self.count += 1


def main(comm):
    first = last = Node()
    for step in comm.steps(STEPS):
        for number in range(500):
            last.children.append(Node(last))
            last = last.children[0]
            last.count = number + comm.allreduce(step)
    total, node = 0, first
    while node.children:
        total, node = 31 * total % 1_000_003 + node.count, node.children[0]
        assert node.parent().children[0] is node
    return total


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
