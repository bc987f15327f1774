from pathlib import Path

import taskgraph as tg

TASKS = 3
STEPS = 9


def main(comm):  # nothing needs it after the loop
    for step in comm.steps(STEPS):
        log = Path(__file__).open()  # noqa: SIM115
        if step == 3:
            break
        log.close()
        log = None
    log.close()
    return step


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
