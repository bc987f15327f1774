"""A job is polite to the metadata server. With ``-s``, the tests print what they have counted."""

import re
from collections import Counter

import pytest

import taskgraph as tg
from taskgraph.loops.outputs.logs import ChangeLogs, LogSpan
from taskgraph.loops.outputs.own_logs import RING_LENGTH, LogRing, OwnLogs
from tests.core.checkpoints.test_stops import LIMIT_S
from tests.helpers.scripts import run, write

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

    assert not list(place.glob("*/rescue.*"))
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
    listers = {call.process for call in calls if call.kind == "list" and re.search(r"/rescue\.\w+$", call.path)}
    assert len(listers) <= 2  # the last host lists them too, to remove them


@pytest.mark.soak
@pytest.mark.timeout(1200)
def test_the_calls_of_a_rescue_grow_with_the_hosts_and_32_of_them_meet_the_deadline(mount, mpirun):
    (few, _), (many, seconds) = (rescued(mount, mpirun, hosts) for hosts in (8, 32))
    assert len(many) / 32 <= 1.5 * len(few) / 8
    assert seconds < RESCUE_S


ROWS = """
    from taskgraph.loops.outputs import syncing

    listed, synced, sync_path = set(), set(), syncing._sync_path
    syncing._sync_path = lambda path: (synced.add(path.name), sync_path(path))
    sys.addaudithook(lambda event, what: event in ("os.listdir", "os.scandir") and listed.add(str(what[0])))
    for step in tg.steps(4, outputs=["child0", "child1"]):
        with open(f"rows{comm.rank}", "a") as file:
            print(step, file=file)
        os.system(f"echo {step} >> child{comm.rank}")
    assert {f"rows{comm.rank}", f"child{comm.rank}"} <= synced, synced
    say("ranks that list the logs:", comm.allreduce(int(any("/of-script.py/script." in one for one in listed))))
    say("ranks that list the home directory:", comm.allreduce(int(os.environ["HOME"] in listed)))
"""


def test_each_rank_syncs_its_outputs_and_only_the_leader_lists_their_logs(mount):
    (place,) = mount().hosts
    done = run(write(place / "work", ROWS), checkpoint="saved", checkpoint_every=1)
    assert done.stdout == "ranks that list the logs: 1\nranks that list the home directory: 0\n", done


def test_a_rank_whose_children_have_opened_too_many_logs_at_once_lists_them(tmp_path):
    own = OwnLogs(ChangeLogs(tmp_path), ring := LogRing(), 0xA)
    for name in "3.a.b.log", "3.c.c.log":
        (tmp_path / name).touch()
    ring.count = ring.slots[0].number = RING_LENGTH + 1
    assert own.spans() == [LogSpan(3, 3, ("3.a.b.log",))]
