"""A ring of tasks with large arrays, of which each epoch changes every block. It prints a digest of each task.

python large_graph.py plain|graph TASKS MIB EPOCHS

`plain` computes the same with NumPy alone. These variables change the graph:

PAUSE       seconds that each epoch sleeps
CALLS       a file to which task 0 appends each epoch, through ``on_commit``
SHUTDOWN    the job has no ``epochs=``, and task 0 ends it: earlier, if this file exists
RETURNS     ``exit`` returns the array, and not its digest
STOP        the epoch in which task 0 sends SIGUSR1 to its process
DAMAGE      the epoch in which task 0 damages its file in the checkpoint before that epoch, once
HANG        a task, a boundary and an epoch: the write of that task's file hangs until the epoch
FINISH      the rank that marks the job as finished in the store is killed right after that, once
LOG         each task logs its last value in each epoch
MEMORY      ``exit`` prints the memory of its host, in units of a task's state
"""

import glob
import os
import re
import signal
import socket
import sys
import threading
import time

import numpy as np
import xxhash

import taskgraph as tg
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.system.memory import private_memory

WAY, (TASKS, MIB, EPOCHS) = sys.argv[1], map(int, sys.argv[2:5])
OPTIONS = os.environ
HANG = list(map(int, OPTIONS.get("HANG", "-1 -1 -1").split()))
store_responds = tg.scratch(threading.Event())


def initial(task):
    return np.arange(task, task + (MIB << 17), dtype=float)


def advance(u, left):
    u *= 0.75
    u += left


def digest(u):
    return xxhash.xxh3_64_hexdigest(u)


def say(text):
    os.write(1, f"{text}\n".encode())


def append(epoch):
    with open(OPTIONS["CALLS"], "a") as file:
        print(epoch, file=file)


def hang_in_open(event, arguments):
    if event == "open" and re.search(rf"/{HANG[1]}\.\w+\.0/task-{HANG[0]}\.", str(arguments[0])):
        store_responds.wait(100)


def finish_and_die(store, origin, finish=CheckpointStore.finish):
    finish(store, origin)
    if not os.path.exists("died"):
        os.mknod("died")
        os.kill(os.getpid(), signal.SIGKILL)


class Part(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.u = framework.protect("u", initial(self.id))
        if "LOG" in OPTIONS:  # the size of such a value is known only by saving the task, with its log
            framework.protect("note", save=lambda: b"note", load=lambda saved: None)
        say(f"init {self.id} on {socket.gethostname()}")

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.send, outs=ctx.outbound([(self.id + 1) % TASKS], "edge"))
        ctx.compose(self.step, ins=ctx.inbound([(self.id - 1) % TASKS], "edge"))

    def send(self, ins, outs):
        outs[0].put(float(self.u[-1]))

    def step(self, ins, outs):
        advance(self.u, ins[0].get())
        if "LOG" in OPTIONS:
            self.ctx.log(last=self.u[-1])
        time.sleep(float(OPTIONS.get("PAUSE", 0)))
        if self.ctx.epoch == HANG[2]:
            store_responds.set()
        if self.id == 0:
            self.lead(self.ctx.epoch)

    def lead(self, epoch):
        say(f"epoch {epoch}")
        if "CALLS" in OPTIONS:
            self.ctx.on_commit(append, epoch)
        if "SHUTDOWN" in OPTIONS and (epoch + 1 == EPOCHS or os.path.exists(OPTIONS["SHUTDOWN"])):
            self.ctx.shutdown()
        if OPTIONS.get("DAMAGE") == str(epoch) and not os.path.exists("damaged"):
            os.mknod("damaged")
            with open(glob.glob(f"saved/large/{epoch}.*/task-0")[0], "r+b") as file:
                file.seek(MIB << 19)
                file.write(b"damage")
        if OPTIONS.get("STOP") == str(epoch):
            os.kill(os.getpid(), signal.SIGUSR1)

    def exit(self):
        if "MEMORY" in OPTIONS:
            files = glob.glob(f"{OPTIONS['TASKGRAPH_DIRECTORY']}/*/large-*-{self.id}/slots/slots-*")
            shared = sum(512 * os.stat(name).st_blocks for name in files)
            say(f"memory {self.id} {(private_memory() - before[0]) / self.u.nbytes} {shared / self.u.nbytes}")
        return self.u if "RETURNS" in OPTIONS else digest(self.u)


if WAY == "plain":
    states = [initial(task) for task in range(TASKS)]
    for _ in range(EPOCHS):
        last = [float(u[-1]) for u in states]
        for task, u in enumerate(states):
            advance(u, last[task - 1])
    say(f"result {' '.join(map(digest, states))}")
else:
    if "HANG" in OPTIONS:
        sys.addaudithook(hang_in_open)
    if "FINISH" in OPTIONS:
        CheckpointStore.finish = finish_and_die
    job = tg.Job("large", num_tasks=TASKS, epochs=None if "SHUTDOWN" in OPTIONS else EPOCHS)
    job.set_task_builder(lambda task_id: Part())
    before = tg.scratch([private_memory()])  # it differs in each run, and changes no result
    status = job.start()
    if job.is_main:
        say(f"result {' '.join(map(digest, job.results) if 'RETURNS' in OPTIONS else job.results)}")
    sys.exit(status)
