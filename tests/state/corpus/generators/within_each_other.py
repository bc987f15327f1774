import taskgraph as tg

TASKS = 1


class Tree:
    def __init__(self, depth):
        self.depth, self.seen = depth, []

    def walk(self, depth):
        if depth:
            yield from self.walk(depth - 1)
            self.seen.append(depth)
            yield self, depth
            yield from self.walk(depth - 1)


def main(comm):
    tree = Tree(4)
    walk = tree.walk(4)
    for _ in comm.steps(10):
        owner, depth = next(walk)
        assert owner is tree
    return depth, len(tree.seen), [depth for _, depth in walk]


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
