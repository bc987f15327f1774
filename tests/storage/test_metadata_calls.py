"""A job is polite to the metadata server. With ``-s``, the tests print what they have counted."""

import re
from collections import Counter

import pytest

import taskgraph as tg
from tests.core.checkpoints.test_stops import LIMIT_S

RESCUE_S = 24.0
"""The time that Slurm's usual ``KillWait`` leaves for a rescue."""
GRAPH = """
    import sys, time
    import numpy as np
    import taskgraph as tg

    class Counter(tg.Task):
        def init(self, framework):
            self.id, self.count = framework.task_id, framework.protect("count", np.zeros(100))

        def set_epoch(self, ctx, epoch):
            ctx.compose(self.step)

        def step(self, ins, outs):
            if self.id == 0:
                print("epoch", self.ctx.epoch, flush=True)
            time.sleep(0.5)
            self.count += self.id

    job = tg.Job("counters", num_tasks=int(sys.argv[1]), epochs=int(sys.argv[2]), protect_every=1)
    job.set_task_builder(lambda task_id: Counter())
    sys.exit(job.start())
"""


def rescued(mount, mpirun, hosts):
    """Kill the launcher of a job with a task on each host. Return the calls of the rescue, and its duration."""
    stand_in = mount(delay_s=0.002)
    (place,) = stand_in.hosts
    env = {"TASKGRAPH_CHECKPOINT": str(place), "TASKGRAPH_CHECKPOINT_EVERY": "100000", "TASKGRAPH_RANKS_PER_HOST": "1"}
    job = mpirun.start(GRAPH, ranks=hosts, args=[hosts, 10_000], env=env)
    job.wait_for_line(f"^epoch {10 + hosts}$", 10 * LIMIT_S)  # by then, the keepers have imported the rescue
    stand_in.take_calls()
    (place / "killed").touch()
    job.kill()
    job.finish(LIMIT_S, settle_s=LIMIT_S)
    calls = stand_in.take_calls()

    checkpoint = tg.load_checkpoint(place)
    assert checkpoint.epoch >= 9 + hosts
    assert [task["count"][0] for task in checkpoint.values()] == [checkpoint.epoch * task for task in range(hosts)]
    seconds = next(place.glob("*/*/manifest")).stat().st_mtime - (place / "killed").stat().st_mtime
    print(f"{hosts} hosts: {len(calls)} calls in {seconds:.0f} s:", dict(Counter(call.kind for call in calls)))
    return calls, seconds


def test_a_rescue_renames_no_file_twice_and_only_its_planner_lists_the_notes(mount, mpirun):
    calls, _ = rescued(mount, mpirun, 4)
    renames = Counter(call.path for call in calls if call.kind == "rename" and "/report-" in call.path)
    assert list(renames.values()) == [1] * 4
    assert sum(call.kind == "rename" for call in calls) <= 6 * 4
    listers = {call.thread for call in calls if call.kind == "list" and re.search(r"/rescue\.\w+$", call.path)}
    assert len(listers) < 4  # the last host lists them too, to remove them


@pytest.mark.soak
@pytest.mark.timeout(1200)
def test_the_calls_of_a_rescue_grow_with_the_hosts_and_32_of_them_meet_the_deadline(mount, mpirun):
    (few, _), (many, seconds) = (rescued(mount, mpirun, hosts) for hosts in (8, 32))
    assert len(many) / 32 <= 1.5 * len(few) / 8
    assert seconds < RESCUE_S
