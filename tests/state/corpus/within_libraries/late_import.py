import sys
from pathlib import Path

import taskgraph as tg

sys.path.append(str(Path(__file__).parents[1] / "site-packages"))


TASKS = 2
LIKE_A_PLAIN_LOOP = True


def late_import(step):
    if step:
        import stateful_plugin

        return stateful_plugin.count()
    return None


def main(comm):
    found = []
    for step in comm.steps(8):
        found.append(late_import(step))
        comm.barrier()
    return comm.gather(found)


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
