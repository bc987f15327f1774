"""A pool whose records have the files that their calls have read."""

import os
import signal
from pathlib import Path

import taskgraph as tg
from sample import report


def work(step):
    os.write(1, f"step {step}\n".encode())
    return int(Path(f"part{step % 2}.txt").read_text()) + step


def main(pool):
    results = []
    for step in range(10):
        if os.environ.get("STOP_AT") == str(step):
            os.kill(os.getpid(), signal.SIGUSR1)
        results.append(pool.submit(work, step).result())
    return results


for part in range(2):
    Path(f"part{part}.txt").write_text(str(100 * part))
report(tg.pool(main, name="pooled"))
