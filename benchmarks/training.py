"""The time of a step of `tg.Trainer` over that of a tuned DistributedDataParallel, on two ranks with one thread each.

python benchmarks/training.py [--rounds 5] [--length 1] [--control] [--heap] [--profile] [ROW ...]

All compute the same micro-batches with fused AdamW (the sparse table with SGD). DDP has `gradient_as_bucket_view` and
`no_sync`, and saves nothing. The "floor" makes the trainer's sums in plain mpi4py, without any protection. Each is a
job of its own, and they alternate every 0.1 s (see time_slices.py). A round is a series of consecutive steps, and each
ratio compares the same steps of two jobs. --control adds a second job of DDP, whose distance from 1 is the error of the
method. The trainer and the floor keep freed memory for the next step (taskgraph/training/heap.py). With --heap, DDP
does so too.

The trainer has its default protection. A run with fewer than three snapshots is too short for a fair share of them: its
steps count without these, plus the share of time that the pacing allows snapshots. Memory is the peak of a rank's
anonymous memory. distilgpt2 needs transformers, which downloads the model.

The sampler of `taskgraph top` has the rate that it has after a job's first 8 seconds. --profile prints, instead of the
ratios, the milliseconds per step that a rank spends in each function of taskgraph or of the floor, including its calls
to other packages. "waiting" is the part of these times in which only the other rank is still computing its gradient.
"threads" is the CPU time of a rank's other threads, which interrupt it if no core is free. They work at intervals of
real time, which also passes while a job is suspended, so each further job makes the trainer look a little slower.
etcd and the keeper cause a small error in the other direction: they are never suspended, so all jobs share their time.

This is what the trainer needs beyond the floor on two cores, as a percentage of its own step:

                    model   communication   commit   optimizer   XOR   check for NaN   the rest   total
    mlp-2              -1               6        4           5                     2         14      31
    mlp-16             -1               5        1           1                     0         15      21
    convolutions-2      2               1        0           2                     1          2       8
    convolutions-8      4               1        0           0                     0          0       6
    files-2             4               2        0           2                     1          2      10
    frozen-2            3               1        0           0                     0          0       4
    distilgpt2-2        3               0        0           3     3               1         -1       9
    distilgpt2-8        2               0        0           1     1               0          2       6

model      Loading, forward and backward. The threads for failure detection and monitoring take about 2 % of a rank's
           time, and each interruption delays both ranks. In files-2, another 1 % is the audit, which loads a few
           micro-batches in the rank itself.
optimizer  The trainer steps each tensor of a small model separately, whereas the floor joins them. For distilgpt2, it
           steps a copy of the weights, and the ranks apply the changes with XOR. The floor overwrites the weights,
           which would hide a replica that has diverged.
the rest   Seeding the generators, copying the gradient, packing buffers, taking snapshots, and so on. No single
           function takes more than about 2 % of a step.
"""

import argparse
import itertools
import json
import os
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import numpy as np
from time_slices import SlicedJob, alternate

from taskgraph.core.protocol.pacing import WORK_PER_COST

RANKS = Path(__file__).resolve().with_name("training_ranks.py")
STEPS = {
    "mlp-2": 800,
    "mlp-16": 160,
    "convolutions-2": 40,
    "convolutions-8": 10,
    "files-2": 40,
    "frozen-2": 20,
    "sparse-2": 400,
    "distilgpt2-2": 3,
    "distilgpt2-8": 2,
}
"""The steps of a round, by model and number of tasks."""


def run(row, sides, steps, *options):
    """Return what the two ranks of each side have recorded."""
    environ = os.environ | {"OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    launch = [sys.executable, "-m", "taskgraph", "run", "-n", "2", RANKS]
    with ExitStack() as stack:
        places = {side: Path(stack.enter_context(tempfile.TemporaryDirectory())) for side in sides}
        jobs = [
            stack.enter_context(SlicedJob([*launch, side, *row.split("-"), str(steps), *options], place, environ))
            for side, place in places.items()
        ]
        alternate(jobs, steps - 1, timeout_s=600 + 300 * steps / STEPS[row])
        return {
            side: [json.loads((place / f"rank{rank}.json").read_text()) for rank in range(2)]
            for side, place in places.items()
        }


def timed_steps(trainer, warmup):
    """Return the numbers of the steps that count, and the factor that stands in for snapshots which do not."""
    steps = np.arange(warmup, len(trainer["starts"]) - 1)
    has_snapshot = np.histogram(trainer["snapshots"], trainer["starts"][warmup:])[0] > 0
    return (steps, 1) if has_snapshot.sum() >= 3 else (steps[~has_snapshot], 1 + 1 / WORK_PER_COST)


def peak_memory(ranks, warmup):
    """Return the most megabytes of any rank, during the timed steps and at any time."""
    starts, samples = ranks[0]["starts"], [sample for rank in ranks for sample in rank["memory"]]
    in_steps = max(size for at, size in samples if starts[warmup] < at < starts[-1])
    return np.array([in_steps, max(size for _, size in samples)])


def compare(row, records, warmup, rounds):
    steps, factor = timed_steps(records["trainer"][0], warmup)
    parts = np.array_split(steps, min(rounds, len(steps)))
    seconds = {
        side: np.array([np.diff(ranks[0]["starts"])[part].mean() for part in parts]) for side, ranks in records.items()
    }
    seconds["trainer"] *= factor
    ddp = seconds.pop("ddp")
    ratios = {side: np.quantile(own / ddp, [0.5, 0, 1]).round(2).tolist() for side, own in seconds.items()}
    in_steps, overall = map(round, peak_memory(records["trainer"], warmup) - peak_memory(records["ddp"], warmup))
    shown = "   ".join("{:.2f} ({:.2f} to {:.2f})".format(*one) for one in ratios.values())
    print(f"{row:15} {1e3 * np.median(ddp):7.1f} ms   {shown}   {in_steps:+} MB ({overall:+})", flush=True)
    return ratios | {"mb": in_steps, "peak_mb": overall, "snapshots_are_timed": factor == 1}


def profile(row, records, warmup):
    """Print the mean of both ranks. A sample counts for the time since the one before."""
    steps, found = timed_steps(records["trainer"][0], warmup)[0], {}
    for side, ranks in records.items():
        seconds, threads = Counter(), 0
        for rank in ranks:
            counts = np.isin(np.searchsorted(rank["starts"], [at for at, *_ in rank["samples"][1:]]) - 1, steps)
            for before, (at, place, of_threads) in itertools.compress(itertools.pairwise(rank["samples"]), counts):
                seconds[place] += at - before[0]
                threads += of_threads - before[2]
        waiting = np.abs(np.subtract(*(rank["ready"] for rank in ranks)))[steps].sum()
        lines = [("total", seconds.total()), ("waiting", waiting), ("threads", threads), *seconds.most_common(16)]
        found[side] = {place: round(1e3 * spent / len(ranks) / len(steps), 2) for place, spent in lines}
        print(f"{row}, {side}: " + ", ".join(f"{place} {ms:.4g}" for place, ms in found[side].items()), flush=True)
    return found


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--length", type=float, default=1, help="a factor for the number of steps")
    parser.add_argument("--control", action="store_true", help="also compare DDP with itself")
    parser.add_argument("--heap", action="store_true", help="let DDP keep freed memory, as the trainer does")
    parser.add_argument("--profile", action="store_true", help="show where the time goes")
    parser.add_argument("rows", nargs="*", default=list(STEPS), help=", ".join(STEPS))
    args, found = parser.parse_args(), {}
    if unknown := set(args.rows) - STEPS.keys():
        parser.error(f"{unknown.pop()!r} is not one of {', '.join(STEPS)}")
    sides = ["trainer", "floor", *["control"] * args.control]
    if not args.profile:
        titles = "".join(f"{side + ' over DDP':22}" for side in sides)
        print(f"{'DDP':>26}   {titles}memory beyond DDP's (with start and end)")
    for row in args.rows:
        per_round = max(round(STEPS[row] * args.length), 1)
        warmup = max(per_round // 2, 2)
        steps = warmup + max(args.rounds * per_round, 3) + 1
        if args.profile:
            found[row] = profile(row, run(row, ["trainer", "floor"], steps, "profile"), warmup)
        else:
            found[row] = compare(row, run(row, ["ddp", *sides], steps, *["heap"] * args.heap), warmup, args.rounds)
    print(json.dumps(found))


if __name__ == "__main__":
    main()
