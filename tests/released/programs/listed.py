"""A script with `tg.steps` whose list is shorter at a resume, and whose steps write into a temporary directory."""

import tempfile
import time
from pathlib import Path

from sample import reached, report

import taskgraph as tg

names = [Path(str(number)) for number in range(8)]
with tempfile.TemporaryDirectory(dir="/tmp") as scratch:
    for path in tg.steps([name for name in names if not name.exists()], resume="keep"):
        reached(0, int(path.name))
        path.write_text("done")
        with open(Path(scratch, "rows"), "a") as rows:
            rows.write(path.name)
        time.sleep(0.3)  # so that the ranks meet before each step
    report(Path(scratch, "rows").read_text())
