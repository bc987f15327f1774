import weakref

import taskgraph as tg

TASKS = 2
STEPS = 6
EXPECTED = (12, 5)


class Node:
    pass


ENDED = weakref.proxy(Node())
TABLE = {"ended": weakref.proxy(Node())}


def main(comm):
    found, node = {"ended": weakref.proxy(Node()), "count": 0}, Node()
    node.other, pair = weakref.proxy(Node()), (weakref.proxy(Node()), 1)
    for step in comm.steps(STEPS):
        found["count"] += comm.allreduce(1)
        found[step] = weakref.proxy(Node())
    proxies = ENDED, TABLE["ended"], found[0], node.other, pair[0]
    return found["count"], sum(type(one) is weakref.ProxyType for one in proxies)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
