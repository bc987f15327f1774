import functools
import sys
from pathlib import Path

import taskgraph as tg

sys.path.append(str(Path(__file__).parents[1] / "site-packages"))

TASKS = 2
STEPS = 6


class Event:
    def __init__(self, time):
        self.time = time


def main(comm):
    import queues

    events, later = [Event(time) for time in (1, 2, 3)], None
    queue = queues.Queue(events, key=lambda event: event.time)
    push, push_first = queue.add, functools.partial(queue.add, events[0])
    for step in comm.steps(STEPS):
        event = queue.items.pop(0)
        event.time += comm.allreduce(1.5)
        push(event)
        if step % 2:
            later = queues.Queue(events, queue.key)
            push_first()
    return [event.time for event in queue.items], [events.index(event) for event in later.items]


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
