import sys
from pathlib import Path

import taskgraph as tg

sys.path.append(str(Path(__file__).parents[1] / "site-packages"))

TASKS = 2
STEPS = 6


def main(comm):
    import queues

    table = queues.Table(1)
    for _ in comm.steps(STEPS):
        table = queues.Table(table.data + comm.allreduce(1))
    return table.data


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
