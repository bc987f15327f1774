"""A script with `tg.steps` that reads and overwrites a file which is not its own. It runs under `taskgraph run`."""

import os
import time
from pathlib import Path

if not Path("total.txt").exists():  # before the import, so that the job has not created it
    Path("total.txt").write_text("1000")

from sample import reached, report

import taskgraph as tg

for step in tg.steps(10):
    reached(0, step)
    with open("total.txt", "r+") as file:
        total = int(file.read())
        file.seek(0)
        file.write(str(total + step))
    if os.environ.get("DIE_AT") == str(step):
        os.kill(os.getpid(), 9)
    time.sleep(0.3)  # so that the ranks meet before each step
report(Path("total.txt").read_text())
