"""Tools for testing drivers: run the ranks as threads of one process, run real MPI jobs, inject failures.

It may import `graph` and `loops`, and all layers below. Read `ranks.py` first.

Examples
--------
>>> import taskgraph as tg
>>> class Idle(tg.Task):
...     def set_epoch(self, ctx, epoch):
...         ctx.compose(lambda ins, outs: None)
>>> job = tg.Job("idle", num_tasks=4, epochs=3)
>>> job.set_task_builder(lambda task_id: Idle())
>>> tg.testing.run(job, ranks=2)
0
"""

from taskgraph.testing.faults import by_seed, exit_at, kill_at, kill_host, kill_keeper, raise_at, stop_at
from taskgraph.testing.ranks import run

__all__ = ["by_seed", "exit_at", "kill_at", "kill_host", "kill_keeper", "raise_at", "run", "stop_at"]
