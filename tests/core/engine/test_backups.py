"""The copies on another host are all that a job needs when it loses one."""

import os
import signal
from contextlib import suppress

import numpy as np

from taskgraph.core.engine.keeper.guard import find_keepers
from taskgraph.core.rank.start.inheritance import all_directories
from taskgraph.core.system.user_directory import shared_memory

LIMIT_S = 120
TWO_HOSTS = {"TASKGRAPH_RANKS_PER_HOST": "1"}
PROGRAM = """
import os, sys, time
import numpy as np
import taskgraph as tg

class Node(tg.Task):
    def init(self, framework):
        self.states = framework.protect("states", [np.arange(3.0) + framework.task_id], copy=False)

    def set_epoch(self, ctx, epoch):
        total = ctx.allreduce("total")
        ctx.compose(lambda ins, outs: outs[0].put(self.states[-1]), outs=total)
        ctx.compose(self.advance, ins=total)

    def advance(self, ins, outs):
        self.states.append(self.states[-1] / 3 + ins[0].get() / 7)
        while self.ctx.epoch == 10 and os.path.exists("gate"):
            print("at the gate", flush=True)
            time.sleep(0.1)

    def exit(self):
        return self.states[-1].tolist()

job = tg.Job("backups", num_tasks=2, epochs=20, backups=1, protect_every=1)
job.set_task_builder(lambda task_id: Node())
status = job.start()
if job.is_main:
    print(list(job.results))
sys.exit(status)
"""

# The state grows in each epoch, so no copy takes the compiled path, which tests/native/test_committer.py covers.
DAMAGE_EACH_COPY_ONCE = """
from taskgraph.core.engine.host_snapshots import HostSnapshots

def store_with_a_flipped_bit(self, copy, store=HostSnapshots.store, damaged=set()):
    if copy.snapshot.boundary >= 5 and copy.snapshot not in damaged:
        damaged.add(copy.snapshot)
        copy = copy._replace(blocks=[bytearray(block) for block in copy.blocks])
        copy.blocks[0][0] ^= 1
        print("damaged", flush=True)
    return store(self, copy)

HostSnapshots.store = store_with_a_flipped_bit
"""


def assert_has_survived(done):
    states = np.arange(3.0) + np.arange(2)[:, None]
    for _ in range(20):
        states = states / 3 + states.sum(axis=0) / 7
    assert done.status == 0 and f"{states.tolist()}\n" in done.stdout, done
    assert "1 failure survived" in done.stderr, done


def test_a_copy_that_arrives_damaged_counts_only_once_it_has_been_sent_again(mpirun):
    env = TWO_HOSTS | {"TASKGRAPH_FAULTS": "kill-host host=1 epoch=10"}
    done = mpirun.run(DAMAGE_EACH_COPY_ONCE + PROGRAM, ranks=2, env=env, ulfm=True, timeout_s=LIMIT_S)
    assert "damaged" in done.stdout, done
    assert_has_survived(done)


def test_plain_mpirun_survives_a_host_that_stops_responding(mpirun, tmp_path):
    """No process ends and no connection closes, so only the lease of the host tells."""
    (tmp_path / "gate").touch()
    job = mpirun.start(PROGRAM, ranks=2, env=TWO_HOSTS, cwd=tmp_path)
    job.wait_for_line("at the gate", LIMIT_S)
    keepers = [
        keeper
        for directory, spec in all_directories(shared_memory())
        if spec.ranks == (1,) and job.pid in [launcher.pid for launcher in spec.launcher]
        for keeper in find_keepers(directory)
    ]
    assert keepers
    silent = [*(keeper.pid for keeper in keepers), job.ranks()[1]]
    for pid in silent:
        os.kill(pid, signal.SIGSTOP)
    (tmp_path / "gate").unlink()
    job.wait_for_line("rank 0 takes over task 1", LIMIT_S)
    for pid in silent:  # on one machine, mpirun would wait for them
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGCONT)
    assert_has_survived(job.finish(LIMIT_S))
