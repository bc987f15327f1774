"""What the journal of output files costs in steps of 10 ms, side by side with outputs off, and how large it gets.

python benchmarks/outputs.py [line] [file] [hdf5] [--seconds 6] [--long 120]

A further, long run gives the largest size of the journal in each third of it. A time of 0 leaves runs out.
The files go to a directory below the working directory, and hdf5 needs 15 GB there.

The manual has the medians of three pairs on one rank, from `--long 0 --seconds 4`, and the sizes from `--long 120`.
hdf5 adds 1 MB per step to a file of 2 GB, and its ratio varies by 6 % with the disk. Without checkpoints the journal
spans eight snapshots, and is trimmed at least every 20 s.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from launch import report

STEP_S, ROUNDS, ROW, FIRST_ROWS = 0.01, 3, 1 << 17, 2048
PARTS = {"line": "appends a line", "file": "writes a small file", "hdf5": "adds 1 MB to an HDF5 file of 2 GB"}


def size_of_journal():
    paths = [os.path.join(folder, name) for folder, _, names in os.walk(".taskgraph-outputs") for name in names]
    try:
        return sum(map(os.path.getsize, paths))
    except FileNotFoundError:  # it is being trimmed
        return size_of_journal()


def program(part, count, is_long):
    import numpy as np

    import taskgraph as tg

    row, rows, sizes = np.ones(ROW), None, [0, 0, 0]
    if part == "hdf5":
        import h5py

        rows = h5py.File("rows.h5", "w").create_dataset(
            "rows", (FIRST_ROWS, ROW), float, maxshape=(None, ROW), chunks=(1, ROW)
        )
        for at in range(FIRST_ROWS):
            rows[at] = row
        os.sync()
    for step in tg.steps(count + 1, scratch=["row"]):
        if step == 1:
            began = time.perf_counter(), time.process_time()
        until = time.perf_counter() + STEP_S
        while time.perf_counter() < until:
            pass
        if part == "line":
            with open("log.txt", "a") as log:
                print(step, until, file=log)
        elif part == "file":
            np.save(f"frame{step % 100}.npy", row[:512])
        else:
            rows.resize(len(rows) + 1, 0)
            rows[-1] = row
        if is_long and step % 20 == 0:
            sizes[3 * step // (count + 1)] = max(sizes[3 * step // (count + 1)], size_of_journal())
    print((time.perf_counter() - began[0]) / count, (time.process_time() - began[1]) / count, *sizes)


def run(part, seconds, *, outputs, is_long=False):
    command = [sys.executable, "-m", "taskgraph", "run", "-n", "1", str(Path(__file__).resolve())]
    command += ["--program", part, str(int(seconds / STEP_S)), str(int(is_long))]
    environ = os.environ | {"TASKGRAPH_OUTPUTS": str(outputs), "TASKGRAPH_PROGRESS": "off"}
    with tempfile.TemporaryDirectory(dir=".") as folder:
        done = subprocess.run(
            command, cwd=folder, env=environ, stdout=subprocess.PIPE, check=True, timeout=600 + 3 * seconds
        )
    return [float(word) for word in done.stdout.split()]


def side_by_side(part, seconds):
    pairs = [(run(part, seconds, outputs=1), run(part, seconds, outputs=0)) for _ in range(ROUNDS)]
    ratio, cpu_ratio = (statistics.median(on[at] / off[at] for on, off in pairs) for at in (0, 1))
    print(f"a step that {PARTS[part]}: {ratio:.3f} of the time with outputs off, {cpu_ratio:.3f} of the CPU time")
    return {"ratio": ratio, "cpu_ratio": cpu_ratio}


def journal(part, seconds):
    sizes = [round(size / 1000) for size in run(part, seconds, outputs=1, is_long=True)[2:]]
    print(f"a step that {PARTS[part]}: the journal has at most {', '.join(map(str, sizes))} kB", flush=True)
    return {"journal_kb": sizes}


def measure(part, short_s, long_s):
    return (side_by_side(part, short_s) if short_s else {}) | (journal(part, long_s) if long_s else {})


if __name__ == "__main__":
    if sys.argv[1:2] == ["--program"]:
        program(sys.argv[2], int(sys.argv[3]), sys.argv[4] == "1")
    else:
        parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
        parser.add_argument("parts", nargs="*", help=f"some of {', '.join(PARTS)}")
        parser.add_argument("--seconds", type=float, default=6, help="the time of each run that is compared")
        parser.add_argument("--long", type=float, default=120, help="that of the run whose journal is measured")
        options = parser.parse_args()
        if unknown := set(options.parts) - PARTS.keys():
            parser.error(f"there is no part {min(unknown)}: choose among {', '.join(PARTS)}")
        report({part: measure(part, options.seconds, options.long) for part in options.parts or PARTS})
