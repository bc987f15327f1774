import weakref

import taskgraph as tg

TASKS = 2
STEPS = 6
EXPECTED = 15


class Node:
    def __init__(self, parent=None):
        self.parent, self.children, self.count = parent and weakref.ref(parent), [], 0

    def add(self):
        self.count += 1


def main(comm):
    root = Node()
    first, later, ended = weakref.proxy(root), None, weakref.proxy(Node())
    for step in comm.steps(STEPS):
        first.count += comm.allreduce(1)
        if step > 2:
            later.add()
        later = weakref.proxy(root)
    try:
        ended.add()
    except ReferenceError:
        return root.count


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
