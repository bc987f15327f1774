"""A warning that many ranks have appears once, and one that a single rank has is not lost."""

import re
from unittest.mock import Mock

import pytest

from taskgraph.core.rank.warning_claims import WarningClaims
from taskgraph.errors import CoordinatorError

JOBS = """
import logging, os, threading
import taskgraph as tg
from taskgraph.core.system.launcher import rank_in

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


@pytest.mark.soak
def test_each_job_sends_a_warning_once_to_each_place(mpirun, tmp_path):
    done = mpirun.run(JOBS, ranks=3, cwd=tmp_path)
    assert done.status == 0, done
    assert done.stderr.count("NOT PROTECTED: the result of task") == 1, done
    assert tasks_named(done.stderr) in ([0, 2], [1, 2]), done
    assert len(tasks_named((tmp_path / "shared.log").read_text())) == 2
    for rank in range(3):
        assert tasks_named((tmp_path / f"{rank}.log").read_text()) == [rank]


ON_SEPARATE_HOSTS = """
import os
from mpi4py import MPI
import numpy as np
import taskgraph as tg
from taskgraph.loops.steps import loop_stride
from taskgraph.core.protocol import pacing
from taskgraph.core.system import once

loop_stride.GROWTH, pacing.WORK_PER_COST = 1, 0  # a snapshot after each step
once.parent_of_ranks = os.getpid  # as on separate machines, no rank sees the sockets of another

comm, sent, total, request = MPI.COMM_WORLD, np.ones(1), np.zeros(1), None
for step in tg.steps(4):
    if request is not None:
        request.Wait()
    request = comm.Iallreduce(sent, total) if step == 1 else None
    if step == 2:
        tg.adapters.warn("of all ranks")
        tg.adapters.warn("of the last rank" if comm.rank == 2 else "of the other ranks")
"""


@pytest.mark.soak
def test_hosts_agree_on_who_logs_a_warning(mpirun, tmp_path):
    env = {"TASKGRAPH_RANKS_PER_HOST": "1"}
    done = mpirun.run(ON_SEPARATE_HOSTS, ranks=3, cwd=tmp_path, env=env)
    assert done.status == 0, done
    for warning in "cannot be saved now", "of all ranks", "of the last rank", "of the other ranks":
        assert done.stderr.count(warning) == 1, done


def test_a_warning_is_logged_if_etcd_does_not_answer_and_only_the_first_one_waits():
    coordinator = Mock(**{"write.side_effect": CoordinatorError("no answer")})
    claims = WarningClaims(coordinator, 0)
    assert claims.claim("first")
    assert claims.claim("second")
    assert coordinator.write.call_count == 1


SILENCED = """
import os
from mpi4py import MPI
import taskgraph as tg

comm = MPI.COMM_WORLD
if comm.rank == 1:
    os.dup2(os.open(os.devnull, os.O_WRONLY), 2)
for step in tg.steps(2):
    if comm.rank == 1 - step:  # the silenced rank is first
        tg.adapters.warn("of both ranks")
    comm.Barrier()
"""


@pytest.mark.soak
def test_a_rank_whose_standard_error_is_discarded_does_not_speak_for_the_others(mpirun, tmp_path):
    done = mpirun.run(SILENCED, ranks=2, cwd=tmp_path)
    assert (done.status, done.stderr.count("of both ranks")) == (0, 1), done
