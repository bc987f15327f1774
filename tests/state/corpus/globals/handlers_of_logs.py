import io
import logging

import taskgraph as tg

logging.getLogger("made.before")

TASKS = 3
EXPECTED = [["0", "0", "1", "1", "2", "2"]] * TASKS


def main(comm):
    lines = io.StringIO()
    for log in (logging.getLogger("made.before"), logging.getLogger("made.by.each.task")):
        log.addHandler(logging.StreamHandler(lines))
    for step in comm.steps(3):
        comm.barrier()
        log.warning("%d", step)
        logging.getLogger("made.before").warning("%d", step)
    return comm.gather(lines.getvalue().split())


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
