import contextlib
import io

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):
    out = io.StringIO()
    with contextlib.redirect_stdout(out):
        for step in comm.steps(STEPS):
            print("task", comm.rank, "step", step)
            comm.allreduce(1)
    return comm.allgather(out.getvalue())


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
