"""A script with `tg.steps`, whose list has rows before the loop begins."""

import time
import zlib

from sample import reached, report

import taskgraph as tg

rows = [{"step": -at, "loss": at / 8} for at in range(100)] + [{"phase": f"p{at}"} for at in range(40)]
chosen = rows[70]
for step in tg.steps(8):
    reached(0, step)
    chosen["loss"] += step
    rows[100 + step]["phase"] = "done"
    rows.append({"step": step, "loss": rows[70]["loss"]})
    time.sleep(0.3)  # so that the ranks meet before each step
report(zlib.crc32(repr(rows).encode()))
