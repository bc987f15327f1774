"""A graph whose main rank prints the results. Arguments: pairs of a moment and the code that runs then.

Before the job these are ``import`` (before that of taskgraph) and ``first`` (on rank 0). After it they are ``main`` or
``other``, and then ``all``. ``status`` is what the tasks give to `shutdown`.
"""

import atexit  # noqa: F401
import os
import signal
import sys
import time  # noqa: F401

CODE = dict(zip(sys.argv[1::2], sys.argv[2::2], strict=True))
exec(CODE.get("import", ""))

import taskgraph as tg  # noqa: E402
from taskgraph import trace  # noqa: E402, F401


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def once(path):
    return not os.path.exists(path) and not os.mkdir(path)


def store():
    print("results", job.results, flush=True)


class Counter(tg.Task):
    def init(self, framework):
        self.count = framework.protect("count", 0)

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.add)
        if epoch == 4:
            ctx.shutdown(int(CODE.get("status", 0)))

    def add(self, ins, outs):
        self.count += 1

    def exit(self):
        return int(self.count)


if os.environ["OMPI_COMM_WORLD_RANK"] == "0":
    exec(CODE.get("first", ""))
job = tg.Job("main", num_tasks=3)
job.set_task_builder(lambda task_id: Counter())
status = job.start()

from mpi4py import MPI  # noqa: E402, F401

exec(CODE.get("main" if job.is_main else "other", ""))
if job.is_main:
    store()
exec(CODE.get("all", ""))
sys.exit(status)
