"""One job of the series: ``mpirun -n RANKS python -m tests.kills.program PLAN``, where PLAN is a file of JSON.

The failures of the plan are in the variable FAILURES. Each rank writes a file of notes: the paths that it takes, and
the unused shared memory of its host in the end. The main rank prints the digest of the results.
"""

import json
import os
import signal
import sys
import time
from functools import partial
from itertools import accumulate, cycle
from pathlib import Path

import numpy as np

import taskgraph as tg
from taskgraph import thresholds, trace
from taskgraph._native.thresholds import reload
from taskgraph.core.engine.worker import pacer
from taskgraph.core.protocol import faults, pacing
from taskgraph.core.rank.probes import install
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.loops.run import scheduler
from tests.kills import model
from tests.kills.plans import MOST_UNUSED_BYTES, Plan
from tests.programs.probes import be_late

PLAN = Plan(**json.loads(Path(sys.argv[1]).read_text()))
FAULTS, ALARMS, LATE = json.loads(os.environ["FAILURES"])
RANK = int(os.environ["OMPI_COMM_WORLD_RANK"])


class Node(tg.Task):
    def init(self, framework):
        x, table, common, history = model.first_state(PLAN, framework.task_id)
        self.x, self.table = framework.protect("x", x), framework.protect("table", table)
        self.common = framework.protect("common", common, shared=PLAN.is_shared)
        self.history = framework.protect("history", history, copy=False) if PLAN.has_objects else ()
        if PLAN.is_replicated:
            self.model = framework.replicated("model", lambda: model.first_x(PLAN, 1))
        else:
            self.model = framework.protect("model", model.first_x(PLAN, 1))

    def set_epoch(self, ctx, epoch):
        task, burst = ctx.task_id, range(PLAN.burst)
        left, right = (task - 1) % PLAN.tasks, (task + 1) % PLAN.tasks
        total, gathered, reduced = ctx.allreduce("total"), ctx.allgather("all"), ctx.reduce("to one", root=1)
        letters = [ctx.exchange("letters")] if PLAN.has_letters else []
        to_all = ctx.outbound(list(range(PLAN.tasks)), "first") if task == 0 else []

        ctx.compose(self.send_x, outs=[ctx.outbound(right, "x", delay=PLAN.delay), total, gathered, reduced, *to_all])
        ctx.compose(self.send_layers, outs=ctx.outbound(left, "layers"))
        ctx.compose(self.send_burst, outs=[ctx.outbound(right, number) for number in burst])
        if letters:
            ctx.compose(self.send_letters, outs=letters)
        if PLAN.is_replicated:
            ctx.update(model.mix, "model", total)
        else:
            ctx.compose(lambda ins, outs: model.mix(self.model, ins[0].get()), ins=total)
        ins = [
            ctx.inbound(left, "x", delay=PLAN.delay),
            ctx.inbound(right, "layers"),
            ctx.inbound(0, "first"),
            gathered,
        ]
        ctx.compose(
            self.advance, ins=[*ins, *(ctx.inbound(left, n) for n in burst), *letters, *[reduced] * (task == 1)]
        )
        if PLAN.has_calls:
            ctx.on_commit(abs, epoch)

    def send_x(self, ins, outs):
        x = self.x.copy()
        for out in outs:
            out.put(x, copy=self.ctx.epoch % 2 == 0)

    def send_layers(self, ins, outs):
        outs[0].put(model.layers_of(PLAN, self.x))

    def send_burst(self, ins, outs):
        for out, value in zip(outs, model.burst_of(PLAN, self.x), strict=True):
            out.put(value)

    def send_letters(self, ins, outs):
        outs[0].put(dict(enumerate(model.letters_of(PLAN, self.ctx.task_id, self.x))))

    def advance(self, ins, outs):
        left, layers, first, gathered, *rest = (channel.get() for channel in ins)
        reduced = rest.pop() if self.ctx.task_id == 1 else None
        letters = rest.pop() if PLAN.has_letters else []
        inputs = [left, layers, rest, first, gathered, letters, reduced, None, self.model]
        model.advance(PLAN, self.ctx.task_id, self.ctx.epoch, (self.x, self.table, self.common, self.history), inputs)

    def exit(self):
        return model.result_of(PLAN, (self.x, self.table, self.common, self.history))


def loop(comm):
    left, right = (comm.rank - 1) % comm.size, (comm.rank + 1) % comm.size
    state, weights = model.first_state(PLAN, comm.rank), model.first_x(PLAN, 1)
    for step in comm.steps(PLAN.epochs):
        x = state[0]
        for value in model.burst_of(PLAN, x):
            comm.send(value, right, tag=1)
        of_left, total = np.empty_like(x), np.empty_like(x)
        comm.Sendrecv(x, dest=right, sendtag=2, recvbuf=of_left, source=left, recvtag=2)
        comm.Allreduce(x, total)
        model.mix(weights, total)
        inputs = [
            of_left,
            comm.sendrecv(model.layers_of(PLAN, x), dest=left, sendtag=3, source=right, recvtag=3),
            [comm.recv(source=left, tag=1) for _ in range(PLAN.burst)],
            comm.bcast(x.copy()),
            comm.allgather(x.copy()),
            comm.alltoall(model.letters_of(PLAN, comm.rank, x)) if PLAN.has_letters else [],
            comm.reduce(x.copy(), root=1),
            comm.scan(x.copy()),
            weights,
        ]
        model.advance(PLAN, comm.rank, step, state, inputs)
        if PLAN.has_calls:
            comm.on_commit(abs, step)
    results = comm.gather(model.result_of(PLAN, state))
    return model.digest(results) if comm.rank == 0 else None


class Observer:
    """The hook of `taskgraph.trace`: it notes paths, sets the alarms, and then calls the hook that injects faults."""

    def __init__(self, inner, directory):
        self.inner, self.directory, self.paths = inner or (lambda point, subject: None), directory, set()
        self.alarms = {epoch: seconds for rank, epoch, seconds in ALARMS if rank == RANK}

    def __call__(self, point, subject):
        if point == "path" and subject not in self.paths:
            self.paths.add(subject)
            os.write(NOTES, f"path {subject}\n".encode())
        elif point == "commit.ending":
            os.write(NOTES, f"unused {unused_bytes(self.directory.slots)}\n".encode())
        elif self.alarms and point == ("epoch" if PLAN.kind == "graph" else "step"):
            if (subject if PLAN.kind == "graph" else subject[0]) >= min(self.alarms):
                # SIGALRM ends the process at once, wherever it is, even while another thread holds the GIL.
                os.write(NOTES, b"alarm set\n")
                signal.setitimer(signal.ITIMER_REAL, self.alarms.popitem()[1])
        elif point == "commit.exiting" and signal.getitimer(signal.ITIMER_REAL)[0]:
            os.kill(os.getpid(), signal.SIGKILL)  # after the job, a death would cost the result that is printed
        self.inner(point, subject)


def unused_bytes(path):
    """Return how much of the memory in the slot files of a host belongs to no slot."""
    table, until = SlotDir.open(path).table, time.monotonic() + 2
    while True:  # a thread may still be giving back the pages of a huge slot
        taken = sum(512 * file.stat().st_blocks for file in path.glob("slots-*"))
        unused = taken - sum(table.memory(index)[2] for index in range(table.num_used))
        if unused <= MOST_UNUSED_BYTES or time.monotonic() > until:
            return unused
        time.sleep(0.05)


def observe(config, site, directory, probe=install.probe):
    probe(config, site, directory)
    trace.hook = Observer(trace.hook, directory)


NOTES = os.open(f"notes.{RANK}", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
vars(thresholds).update(PLAN.thresholds)
reload()
install.probe = observe
for rank, how in LATE:
    if rank == RANK:
        be_late(*how)

if PLAN.has_small_state:  # most of its epochs seem to take no time, and some a second
    pacer.monotonic = partial(next, accumulate(cycle([0, 0, 0, RANK % 2 == 0])))
faults.may_need_snapshots = lambda text: False  # or a fault could never hit a late snapshot
options = {"name": "kills", "backups": PLAN.backups}
options["faults"] = FAULTS or "kill rank=0 epoch=1000000"  # without one, there would be no hook
if PLAN.checkpoint_every:
    options |= {"checkpoint": "checkpoints", "checkpoint_every": PLAN.checkpoint_every}
if PLAN.level == "disk":
    options["snapshots"] = "disk"

if PLAN.kind == "run":
    if PLAN.saves_each_epoch:
        scheduler.SHORTEST_S = pacing.WORK_PER_COST = 0
    if (result := tg.run(loop, tasks=PLAN.tasks, **options)) is not None:
        print("result", result)
else:
    options |= {"protect_every": 1 if PLAN.saves_each_epoch else None, "lookahead": PLAN.lookahead}
    job = tg.Job(num_tasks=PLAN.tasks, epochs=PLAN.epochs, results=PLAN.results, **options)
    job.set_task_builder(lambda task_id: Node())
    if status := job.start():
        sys.exit(status)
    if job.is_main:
        print("result", model.digest(job.results))
