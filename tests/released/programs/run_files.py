"""A job of `tg.run` whose tasks write files in their steps: they append, overwrite, replace, create and remove them."""

import os
import time
from pathlib import Path

import numpy as np
from sample import reached, report

import taskgraph as tg


def compute(comm):
    total = 0
    log = open(f"out/log{comm.rank}.txt", "w")
    log.write("header\n")
    for step in comm.steps(10):
        reached(comm.rank, step)
        time.sleep(0.05 if "STOP_AT" in os.environ else 0)  # so that the stop comes before the last step
        total += comm.allreduce(step + comm.rank)
        print(step, total, file=log)
        with open(f"out/rows{comm.rank}.txt", "a") as rows:
            print(total, file=rows)
        np.save(f"out/latest{comm.rank}.npy", np.arange(3) + total)
        Path(f"out/best{comm.rank}.tmp").write_text(str(total))
        os.replace(f"out/best{comm.rank}.tmp", f"out/best{comm.rank}.txt")
        Path(f"out/frame{comm.rank}-{step}").write_text(str(total))
        if step >= 2:
            os.remove(f"out/frame{comm.rank}-{step - 2}")
    log.close()
    return total


def content_of(path):
    return np.load(path).tolist() if path.suffix == ".npy" else path.read_text()


if __name__ == "__main__":
    os.makedirs("out", exist_ok=True)
    total = tg.run(compute, tasks=2, name="run_files")
    report([total, *((path.name, content_of(path)) for path in sorted(Path("out").iterdir()) if path.name[0] != ".")])
