"""From a frame alone: in which line a program is, and whether it waits for other ranks."""

import subprocess
import sys

import pytest

from taskgraph._native.state.interpreter import stack_of
from taskgraph.core.record.activity import counts_as, marked_activity
from taskgraph.core.watch.frames import awaited_call, line_of


class Anything:
    """Has every method. A call returns what the sampler would find in its caller."""

    def __getattr__(self, name):
        return self

    def __getitem__(self, index):
        return self

    def __call__(self, *arguments, **keywords):
        return awaited_call(sys._getframe(1))


def found_in(call):
    names = dict.fromkeys(["comm", "self", "np", "torch", "plt", "MPI", "requests", "work", "f", "cart"], Anything())
    return eval(compile(call, "program.py", "eval"), names)


@pytest.mark.parametrize(
    ("call", "name"),
    [
        ("comm.allreduce(f(1), op=MPI.SUM)", "allreduce"),
        ("self.comm.Sendrecv(\n1,\nf(2),\n)", "Sendrecv"),
        ("(MPI.COMM_WORLD\n.Barrier())", "Barrier"),
        ("MPI.Request.Waitall(requests)", "Waitall"),
        ("requests[0].Wait()", "Wait"),
        ("work.wait()", "wait"),
        ("cart.gather(1, **{'root': 0})", "gather"),
        ("(lambda c: c.Recv(*[1]))(comm)", "Recv"),
    ],
)
def test_a_blocking_call_is_found_however_it_is_written(call, name):
    assert found_in(call) == name


@pytest.mark.parametrize(
    "call",
    [
        "np.add.reduce(1)",
        "torch.gather(1)",
        "plt.scatter(1, 2)",
        "comm.Isend(1)",
        "f(comm.allreduce(1))",
        "f(comm.recv)",
    ],
)
def test_other_calls_are_computing(call):
    assert found_in(call) is None


def test_the_line_is_that_of_the_program_and_not_of_a_library():
    library = compile("sys._getframe()", "/x/site-packages/lib.py", "eval")
    frame, line = eval(library), sys._getframe().f_lineno
    assert line_of(frame) == f"test_sampled_frames.py:{line + 1}"


def test_a_wait_within_a_boundary_counts_as_saving():
    wait = counts_as("waiting")(lambda: marked_activity(stack_of(sys._getframe())))
    save = counts_as("saving")(lambda: (wait(),))
    assert (marked_activity(stack_of(sys._getframe())), wait(), save()) == ("computing", "waiting", ("saving",))


SAMPLED_WHILE_COLLECTING = """
import gc, threading, time
from taskgraph._native.state.interpreter import stack_of
from taskgraph.core.record.activity import marked_activity
from taskgraph.core.watch.frames import line_of, other_frames

def descend(depth):
    return descend(depth - 1) if depth else time.sleep(0)

def sample():
    for _ in range(2000):
        frame = other_frames()[threading.main_thread().ident]
        marked_activity(stack_of(frame)), line_of(frame)

gc.callbacks.append(lambda phase, info: time.sleep(0))  # like a finalizer that lets other threads run
gc.set_threshold(1)
sampler = threading.Thread(target=sample)
sampler.start()
while sampler.is_alive():
    descend(400)
    time.sleep(0)
"""


def test_reading_the_frames_of_a_running_thread_does_not_crash_it():
    subprocess.run([sys.executable, "-c", SAMPLED_WHILE_COLLECTING], check=True, timeout=120)
