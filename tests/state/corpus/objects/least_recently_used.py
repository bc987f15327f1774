import collections

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    class Cache(collections.OrderedDict):
        def __getitem__(self, key):
            self.move_to_end(key)
            return super().__getitem__(key)

    plain, own = collections.OrderedDict.fromkeys("abcdef"), Cache.fromkeys("abcdef")
    for step in comm.steps(STEPS):
        plain.move_to_end("abc"[step % 3])
        own["fed"[step % 3]]
        comm.barrier()
    return list(plain), list(own)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
