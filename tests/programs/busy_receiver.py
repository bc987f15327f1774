"""Task 0 stays in a processor, and holds the GIL, until task 1 has completely sent it a large value."""

import ctypes
import sys
import time
from pathlib import Path

import numpy as np

import taskgraph as tg
from taskgraph import trace

VALUE = np.arange(1 << 22)
LIBC = ctypes.PyDLL(None)  # its functions do not release the GIL


class Sender(tg.Task):
    def set_epoch(self, ctx, epoch):
        def note(point, subject):
            if point == "commit.sent":  # the epoch ends only when the lent array is sent
                Path(f"sent {epoch}").touch()

        trace.hook = note
        ctx.compose(self.send, outs=ctx.outbound(0, "value"))

    def send(self, ins, outs):
        while self.ctx.epoch and not Path(f"busy {self.ctx.epoch}").exists():
            time.sleep(0.001)
        outs[0].put(VALUE, copy=False)


class Receiver(tg.Task):
    def init(self, framework):
        self.has_arrived = framework.protect("has_arrived", np.zeros(4, bool))

    def set_epoch(self, ctx, epoch):
        if epoch:  # a rank watches for payloads once it has had one
            ctx.compose(self.work)
        ctx.compose(lambda ins, outs: np.testing.assert_array_equal(ins[0].get(), VALUE), ctx.inbound(1, "value"))

    def work(self, ins, outs):
        epoch, until = self.ctx.epoch, time.monotonic() + 10
        Path(f"busy {epoch}").touch()
        while not self.has_arrived[epoch] and time.monotonic() < until:
            LIBC.usleep(100_000)
            self.has_arrived[epoch] = LIBC.access(f"sent {epoch}".encode(), 0) == 0

    def exit(self):
        return self.has_arrived[1:].tolist()


job = tg.Job("busy", 2, epochs=4, progress="off")
job.set_task_builder(lambda task_id: Sender() if task_id else Receiver())
if status := job.start():
    sys.exit(status)
if job.is_main:
    print("arrived during the processor:", job.results[0])
