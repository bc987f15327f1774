"""Least squares on arrays that are large enough for BLAS to use its threads, as a graph or with ``tg.run``.

It prints a checksum, and the numbers of threads that each task has had.
"""

import argparse
import sys
import zlib

import numpy as np
from threadpoolctl import threadpool_info, threadpool_limits

import taskgraph as tg

parser = argparse.ArgumentParser()
parser.add_argument("kind", choices=["graph", "run"])
parser.add_argument("--epochs", type=int, default=10)
parser.add_argument("--script-limit", type=int, help="the script sets this number before the job")
parser.add_argument("--task-limit", type=int, help="task 1 of tg.run sets this number")
parser.add_argument("--late", action="store_true", help="the tasks load another BLAS")
args = parser.parse_args()


def shard(task):
    if args.late:
        import scipy.linalg  # noqa: F401
    rng = np.random.default_rng(task)
    return rng.normal(size=(20_000, 50)), rng.normal(size=20_000)


def gradient(x, y, w):
    residual = x @ w - y
    return x.T @ residual / np.linalg.norm(residual)


def threads():
    return "/".join(sorted({str(pool["num_threads"]) for pool in threadpool_info()}))


def report(results):
    print(f"{zlib.crc32(results[0][0]):08x}", *(count for _, count in results))


class Learner(tg.Task):
    def init(self, framework):
        self.x, self.y = shard(framework.task_id)
        self.w = framework.protect("w", np.zeros(50))

    def set_epoch(self, ctx, epoch):
        total = ctx.allreduce("gradient")
        ctx.compose(lambda ins, outs: outs[0].put(gradient(self.x, self.y, self.w)), outs=total)
        ctx.compose(self.descend, ins=total)

    def descend(self, ins, outs):
        self.w -= 0.001 * ins[0].get()

    def exit(self):
        return self.w, threads()


def learn(comm):
    (x, y), w = shard(comm.rank), np.zeros(50)
    if args.task_limit and comm.rank == 1:
        threadpool_limits(args.task_limit)
    for _ in comm.steps(args.epochs):
        w -= 0.001 * comm.allreduce(gradient(x, y, w))
    return comm.gather((w, threads()))


if args.script_limit:
    threadpool_limits(args.script_limit)
if args.kind == "run":
    if results := tg.run(learn, tasks=3):
        report(results)
else:
    job = tg.Job("squares", num_tasks=3, epochs=args.epochs)
    job.set_task_builder(lambda task_id: Learner())
    status = job.start()
    if job.is_main:
        report(job.results)
    sys.exit(status)
