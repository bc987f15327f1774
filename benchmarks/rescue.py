"""Compare the speed of a rescue with that of a normal checkpoint, on a store that takes 100 ms for each request.

    python benchmarks/rescue.py

The store is the tests' S3 server on this machine. A graph of six tasks on one rank either writes a periodic checkpoint,
or loses its mpirun, so that its keeper writes the same state. The two alternate. The server measures from the first
upload of a task's file to the upload of the manifest. The wait from the kill to that first upload is printed too.
"""

import argparse
import queue
import statistics
import sys
import time
import urllib.request
from contextlib import closing
from pathlib import Path

from launch import report

from taskgraph.testing import spmd

TESTS = Path(__file__).resolve().parents[1] / "tests"
sys.path.append(str(TESTS.parent))
from tests.helpers.s3 import LoopbackS3  # noqa: E402

GRAPH, TASKS = TESTS / "programs" / "batch" / "as_graph.py", 6
LIMIT_S = 300


def measure(server, place, mebibytes, *, is_rescue):
    """Run a job until it has a checkpoint. Return the seconds until the upload began, and those that it took."""
    files, manifests = queue.SimpleQueue(), queue.SimpleQueue()

    def observe(request):
        if request.method in ("PUT", "POST") and request.key.startswith(f"{place}/"):
            if "/task-" in request.key:
                files.put(time.monotonic())
            elif request.key.endswith("/manifest"):
                manifests.put(time.monotonic())

    server.refuses = observe
    env = server.environ | {
        "TASKGRAPH_CHECKPOINT": f"s3://bucket/{place}",
        "TASKGRAPH_CHECKPOINT_EVERY": "100000" if is_rescue else "5",
        "TASKGRAPH_PROTECT_EVERY": "5",
    }
    job = spmd.start(GRAPH, ranks=1, args=[10_000, 1000, (mebibytes << 20) // 8 // TASKS], env=env)
    try:
        job.wait_for_line("^epoch 6$", LIMIT_S)
        killed_at = time.monotonic()
        if is_rescue:
            job.kill()
        began = files.get(timeout=LIMIT_S)
        return began - killed_at, manifests.get(timeout=LIMIT_S) - began
    finally:
        job.end()


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--mebibytes", type=int, default=384, help="the state of all tasks (%(default)s)")
    options = parser.parse_args()

    speeds, waits = [], []
    with closing(LoopbackS3()) as server:
        bucket = urllib.request.Request(f"{server.environ['AWS_ENDPOINT_URL']}/bucket", method="PUT")
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(bucket, timeout=LIMIT_S).close()
        server.latency_s = 0.1
        for number in range(options.rounds):
            _, normal_s = measure(server, f"normal{number}", options.mebibytes, is_rescue=False)
            wait_s, rescue_s = measure(server, f"rescue{number}", options.mebibytes, is_rescue=True)
            print(f"checkpoint: {normal_s:.1f} s; rescue: {rescue_s:.1f} s, after a wait of {wait_s:.1f} s", flush=True)
            speeds.append(normal_s / rescue_s)
            waits.append(wait_s)
    speed = statistics.median(speeds)
    print(f"speed of a rescue over that of a checkpoint: {speed:.2f} ({min(speeds):.2f} to {max(speeds):.2f})")
    report({"speed_ratio": round(speed, 2), "wait_s": round(statistics.median(waits), 1)})


if __name__ == "__main__":
    main()
