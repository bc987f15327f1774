import collections
import io

import taskgraph as tg

TASKS = 3
STEPS = 7
LIKE_A_PLAIN_LOOP = True
TEXT = io.StringIO()
SEEN = {9}
RECENT = collections.deque([0], maxlen=3)
TIMES = collections.defaultdict(float)
ORDER = collections.OrderedDict.fromkeys("abc")
TABLE = {"inner": {"total": 0}, "rows": [[]]}


def main(comm):
    for step in comm.steps(STEPS):
        SEEN.add(step)
        RECENT.append(step)
        TIMES["solve"] += step
        ORDER.move_to_end("abc"[step % 3])
        TABLE["inner"]["total"] += step
        TEXT.write(f"{step}")
    return comm.gather((sorted(SEEN), list(RECENT), dict(TIMES), list(ORDER), TABLE["inner"], TEXT.getvalue()))


if __name__ == "__main__":
    result = tg.run(main, tasks=TASKS)
    print(result)
