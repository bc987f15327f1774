"""The time of a step of `tg.Trainer` over that of a tuned DistributedDataParallel, on two ranks with one thread each.

python benchmarks/training.py [--rounds 5] [--length 1] [--profile] [ROW ...]

All compute the same micro-batches with fused AdamW (the sparse table with SGD). DDP has `gradient_as_bucket_view` and
`no_sync`, and saves nothing. The "floor" makes the trainer's sums in plain mpi4py, without any protection. The three
take turns within the same two processes, and each ratio compares runs of one round.

The trainer has its default protection. A run with fewer than three snapshots is too short for a fair share of them: its
steps count without these, plus the share of time that the pacing allows snapshots. Memory is the peak of rank 0's
anonymous memory during the timed steps. distilgpt2 needs transformers, which downloads the model.

The sampler of `taskgraph top` has the rate that it has after a job's first 8 seconds. With --profile, one further round
shows the milliseconds per step that rank 0 spends in each function of taskgraph or of the floor, with what it calls in
other packages.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

RANKS = Path(__file__).resolve().with_name("training_ranks.py")
FEWEST_STEPS = 6
STEPS = {
    "mlp-2": 1200,
    "mlp-16": 200,
    "convolutions-2": 40,
    "convolutions-8": 14,
    "files-2": 40,
    "frozen-2": 30,
    "sparse-2": 600,
    "distilgpt2-2": 8,
    "distilgpt2-8": 6,
}
"""The steps of a run, by model and number of tasks."""


def measure(row, rounds, length, profiles):
    steps = max(int(STEPS[row] * length), FEWEST_STEPS)
    arguments = [*row.split("-"), str(steps), str(rounds), *["profile"] * profiles]
    command = [sys.executable, "-m", "taskgraph", "run", "-n", "2", RANKS, *arguments]
    environ = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    with tempfile.TemporaryDirectory() as directory:
        done = subprocess.run(
            command, cwd=directory, env=environ, capture_output=True, text=True, timeout=600 * rounds * max(length, 1)
        )
    if done.returncode:
        sys.exit(done.stderr[-4000:])
    return json.loads(done.stdout.splitlines()[-1])


def ratio(runs, others):
    ratios = [run["s"] / other["s"] for run, other in zip(runs, others, strict=True)]
    return [round(function(ratios), 2) for function in (median, min, max)]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--length", type=float, default=1, help="a factor for the number of steps")
    parser.add_argument("--profile", action="store_true", help="show where the time goes")
    parser.add_argument("rows", nargs="*", default=list(STEPS), help=", ".join(STEPS))
    args, found = parser.parse_args(), {}
    if unknown := set(args.rows) - STEPS.keys():
        parser.error(f"{unknown.pop()!r} is not one of {', '.join(STEPS)}")
    print(
        f"{'':15} {'DDP':>10}   {'trainer over DDP':21} {'floor over DDP':21} memory beyond DDP's (with start and end)"
    )
    for row in args.rows:
        runs = measure(row, args.rounds, args.length, args.profile)
        ours, theirs = (
            {key: median(run[key] for run in runs[name]) for key in ("s", "mb", "peak_mb")}
            for name in ("trainer", "ddp")
        )
        ratios = {name: ratio(runs[name], runs["ddp"]) for name in ("trainer", "floor")}
        memory = {key: round(ours[key] - theirs[key]) for key in ("mb", "peak_mb")}
        shown = "   ".join("{:.2f} ({:.2f} to {:.2f})".format(*one) for one in ratios.values())
        print(
            f"{row:15} {1e3 * theirs['s']:7.1f} ms   {shown}   {memory['mb']:+} MB ({memory['peak_mb']:+})", flush=True
        )
        for name, profile in runs.get("profiles", {}).items():
            print(f"    {name}: " + ", ".join(f"{place} {1e3 * seconds:.3g}" for place, seconds in profile), flush=True)
        found[row] = ratios | memory
    print(json.dumps(found))


if __name__ == "__main__":
    main()
