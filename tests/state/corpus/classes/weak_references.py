import weakref

import taskgraph as tg

TASKS = 2
STEPS = 6


class Node:
    def __init__(self, parent=None):
        self.parent, self.children, self.count = parent and weakref.ref(parent), [], 0

    def add(self):
        self.count += 1


def main(comm):
    root, ended, add, near = Node(), None, None, weakref.WeakSet()
    names, sizes = weakref.WeakValueDictionary(root=root), weakref.WeakKeyDictionary({root: 0})
    for step in comm.steps(STEPS):
        child = Node(root)
        root.children.append(child)
        near.add(child)
        names[step] = sizes[child] = child
        if step == 1:
            ended, add = weakref.ref(Node()), weakref.WeakMethod(root.add)
        if step:
            add()()
        for one in root.children:
            one.parent().count += comm.allreduce(1)
    return root.count, ended(), len(near), names[3] is root.children[3], len(names), len(sizes)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
