import collections

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):  # `Counter.update` adds
    words, order, found = collections.Counter(), collections.OrderedDict(a=1, b=2), collections.defaultdict(set)
    for step in comm.steps(STEPS):
        words += collections.Counter("abcabca"[step % 7 :])
        order.move_to_end("a" if step % 2 else "b")
        found[step % 3].add(step)
    return comm.allgather((sorted(words.items()), list(order), dict(found)))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
