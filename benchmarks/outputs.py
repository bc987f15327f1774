"""What the journal of output files costs in steps of 10 ms, side by side with outputs off, and how large it gets.

python benchmarks/outputs.py [line] [file] [hdf5] [--seconds 20]

The files go to a directory below the working directory, and hdf5 needs 5 GB there.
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


def program(part, count):
    import numpy as np

    import taskgraph as tg

    row, rows, sizes = np.ones(ROW), None, []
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
        if step in (count // 2, count):
            sizes.append(size_of_journal())
    print((time.perf_counter() - began[0]) / count, (time.process_time() - began[1]) / count, *sizes)


def run(part, seconds, *, outputs):
    command = [sys.executable, "-m", "taskgraph", "run", "-n", "1", str(Path(__file__).resolve())]
    command += ["--program", part, str(int(seconds / STEP_S))]
    environ = os.environ | {"TASKGRAPH_OUTPUTS": str(outputs), "TASKGRAPH_PROGRESS": "off"}
    with tempfile.TemporaryDirectory(dir=".") as folder:
        done = subprocess.run(
            command, cwd=folder, env=environ, stdout=subprocess.PIPE, check=True, timeout=600 + 3 * seconds
        )
    return [float(word) for word in done.stdout.split()]


def side_by_side(part, seconds):
    pairs = [(run(part, seconds, outputs=1), run(part, seconds, outputs=0)) for _ in range(ROUNDS)]
    ratio, cpu_ratio = (statistics.median(on[at] / off[at] for on, off in pairs) for at in (0, 1))
    half, end = (max(on[at] for on, _ in pairs) / 1000 for at in (2, 3))
    print(
        f"a step that {PARTS[part]}: {ratio:.3f} of the time with outputs off (aim 1.03), {cpu_ratio:.3f} of the CPU "
        f"time; the journal has {half:.0f} kB halfway and {end:.0f} kB at the end",
        flush=True,
    )
    return {"ratio": ratio, "cpu_ratio": cpu_ratio, "journal_kb": [half, end]}


if __name__ == "__main__":
    if sys.argv[1:2] == ["--program"]:
        program(sys.argv[2], int(sys.argv[3]))
    else:
        parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
        parser.add_argument("parts", nargs="*", help=f"some of {', '.join(PARTS)}")
        parser.add_argument("--seconds", type=float, default=20, help="the time of each run")
        options = parser.parse_args()
        if unknown := set(options.parts) - PARTS.keys():
            parser.error(f"there is no part {min(unknown)}: choose among {', '.join(PARTS)}")
        report({part: side_by_side(part, options.seconds) for part in options.parts or PARTS})
