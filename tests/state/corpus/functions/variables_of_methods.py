import types

import taskgraph as tg

TASKS = 2
STEPS = 6


def main(comm):
    log, calls = [], 0

    class Recorder:
        def add(self, step, seen=[]):  # noqa: B006
            log.append(step)
            seen.append(step)
            return len(seen)

        @classmethod
        def count(cls):
            nonlocal calls
            calls += 1

    def last(self, found=[0]):  # noqa: B006
        found[0] += 1
        return found[0]

    recorder = Recorder()
    recorder.last = types.MethodType(last, recorder)
    found = []
    for step in comm.steps(STEPS):
        recorder.count()
        found.append((recorder.add(step), recorder.last()))
        comm.barrier()
    return log, calls, found


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
