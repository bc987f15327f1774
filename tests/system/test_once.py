"""A warning that many ranks have appears once, and one that a single rank has is not lost."""

import re

JOBS = """
import logging, os, threading
import taskgraph as tg
from taskgraph.system.launcher import rank_in

class Node(tg.Task):
    def init(self, framework):
        self.steps = 0

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.count)

    def count(self, ins, outs):
        self.steps += 1

class OtherNode(Node):
    pass

def graph(*classes):
    job = tg.Job("forgetful", 3, epochs=20)
    job.set_task_builder(lambda task_id: classes[task_id]())
    assert job.start() == 0

def loop(comm):
    for step in comm.steps(3):
        comm.barrier()
    return threading.Lock()

def log_to(path):
    logging.basicConfig(filename=path, force=True)

tg.run(loop, tasks=3)
graph(Node, Node, OtherNode)
log_to("shared.log")
graph(Node, Node, Node)
graph(Node, Node, Node)
log_to(f"{rank_in(os.environ)}.log")
graph(Node, Node, Node)
"""


def tasks_named(text):
    return sorted(map(int, re.findall(r"NOT PROTECTED: self.steps of task (\d)", text)))


def test_each_job_sends_a_warning_once_to_each_place(mpirun, tmp_path):
    done = mpirun.run(JOBS, ranks=3, cwd=tmp_path)
    assert done.status == 0, done
    assert done.stderr.count("taskgraph: the result of task") == 1, done
    assert tasks_named(done.stderr) in ([0, 2], [1, 2]), done
    assert len(tasks_named((tmp_path / "shared.log").read_text())) == 2
    for rank in range(3):
        assert tasks_named((tmp_path / f"{rank}.log").read_text()) == [rank]
