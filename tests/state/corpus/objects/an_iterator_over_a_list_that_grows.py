import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    queue, order = [(0, 1)], []
    todo = iter(queue)
    for _ in comm.steps(STEPS):
        depth, node = next(todo)
        queue += [(depth + 1, 2 * node), (depth + 1, 2 * node + 1)]
        order.append((depth, node, comm.allreduce(node)))
    return order


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
