"""A task that kills whoever runs it ends the job with its name, rather than cost every rank."""

from __future__ import annotations

import os
import re
import signal

import pytest

from taskgraph.core.protocol.decision import initial_decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.etcd_keys import Decided, Ended, HostKnown, HostSilent, RankDead
from taskgraph.core.protocol.failover import DeathReports, Failover, poisoned
from taskgraph.core.protocol.placement import assign
from taskgraph.core.protocol.tombstone import Evidence, RunningCode, Tombstone
from taskgraph.ids import SidecarId
from taskgraph.testing import kill_at
from tests.helpers.endings import ended_as


def died(rank, working, at=0.0, detail="pid 7 killed by SIGSEGV"):
    return Tombstone((rank,), Evidence.PROCESS, "the keeper of host a", detail, at, working)


def test_three_deaths_of_one_task_in_one_epoch_end_the_job_and_two_do_not():
    deaths = [
        died(5, RunningCode(2, 3), 1.0),
        died(6, RunningCode(2, 3), 3.0, "pid 8 killed by SIGBUS"),
        died(0, RunningCode(2, 3), 2.0),
    ]
    assert poisoned(deaths[:2]) is None
    end = poisoned(deaths)
    assert end is not None
    assert (end.status, end.task, end.epoch) == (1, 2, 3)
    assert "the code of task 2 has crashed 3 processes in a row (ranks 5, 6, 0)" in end.message
    assert "most recently: pid 8 killed by SIGBUS" in end.message


def test_deaths_of_other_tasks_in_other_epochs_or_outside_user_code_do_not_add_up():
    some = [RunningCode(2, 3), RunningCode(2, 3), RunningCode(2, 4), RunningCode(1, 3), None, None, None]
    assert poisoned(died(rank, working) for rank, working in enumerate(some)) is None


def test_one_event_that_takes_several_ranks_is_one_death():
    tombstone = Tombstone((1, 2, 3), Evidence.PROCESS, "the keeper of host a", working=RunningCode(2, 3))
    assert poisoned([tombstone] * 3) is None


def test_what_mpi_reports_waits_for_who_saw_the_process():
    reports = DeathReports("the sidecar of rank 0")
    assert reports.hold([1, 2], (), 5.0) == [1, 2]
    assert reports.hold([1, 3], (), 6.0) == [3]
    assert reports.are_pending
    (write,) = reports.release(1, {2})  # of 2 etcd knows by now
    expected = Tombstone((1, 3), Evidence.PEER, "the sidecar of rank 0", "", 5.0)
    assert {key: Tombstone.decode(value) for key, value in write.entries.items()} == {
        "dead/1": expected,
        "dead/3": expected,
    }
    assert reports.release(3, {2}) == []


def report_of_silent_host():
    """Return a keeper on host a, and its report of host b."""
    hosts = ["a", "b", "b"]
    failover = Failover(SidecarId(attempt_id="run", host="a"), backups=1, placement="buddy")
    failover.process([Decided(initial_decision(dict(enumerate(hosts)), assign(2, hosts, 1, "buddy")))])
    (report,) = failover.process([HostSilent("b")])
    assert report.write.entries.keys() == {"dead/1", "dead/2"}
    return failover, report


def report_of_silent_host_is_refused():
    """Return what `report_of_silent_host` does, and the actions after etcd has refused the report."""
    failover, report = report_of_silent_host()
    return failover, report, failover.answered(report.write, done=False)


def turns_come(failover, actions):
    return [later for wait in actions for later in failover.delay_passed(wait.work)]


def test_a_host_whose_lease_was_back_only_for_a_moment_is_reported_again():
    failover, report, actions = report_of_silent_host_is_refused()
    assert turns_come(failover, actions) == [report]


def test_a_refused_report_of_a_silent_host_does_not_block_the_next_one():
    failover, report, actions = report_of_silent_host_is_refused()
    assert failover.process([HostSilent("b")]) == (report,)
    assert turns_come(failover, actions) == []


def test_a_death_that_mpi_reports_is_not_lost_if_its_host_only_seemed_silent():
    failover, report = report_of_silent_host()
    (death,) = turns_come(failover, failover.report_dead([1], Evidence.PEER))
    assert death.write.entries.keys() == {"dead/1"}
    failover.answered(report.write, done=False)
    failover.process([HostKnown("b")])
    assert failover.failure_known
    assert turns_come(failover, failover.report_dead([1], Evidence.PEER)) == []


def test_a_host_whose_lease_is_back_is_not_reported_again():
    failover, _, actions = report_of_silent_host_is_refused()
    assert failover.process([HostKnown("b")]) == ()
    assert turns_come(failover, actions) == []


def test_a_silent_host_is_reported_again_without_the_ranks_that_have_a_tombstone():
    failover, _, actions = report_of_silent_host_is_refused()
    failover.process([RankDead(1, died(1, None))])
    (report,) = turns_come(failover, actions)
    assert report.write.entries.keys() == {"dead/2"}


@pytest.mark.parametrize(
    ("evidence", "before_end", "has_died"),
    [(Evidence.PEER, True, True), (Evidence.PEER, False, False), (Evidence.PROCESS, False, True)],
)
def test_a_rank_that_mpi_misses_after_the_end_of_the_job_has_only_left(evidence, before_end, has_died):
    failover, _ = report_of_silent_host()
    events = [RankDead(1, Tombstone((1,), evidence, "x", "", 0.0)), Ended(Ending(status=0))]
    failover.process(events if before_end else reversed(events))
    assert failover.has_died(1) is has_died
    assert not failover.has_died(0)


SEGFAULTS = """
import ctypes, sys, numpy as np, taskgraph as tg

class Node(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.x = framework.protect("x", np.zeros(4))

    def set_epoch(self, ctx, epoch):
        self.epoch = epoch
        ctx.compose(self.give, outs=ctx.outbound((self.id + 1) % 4, "x"))
        ctx.compose(self.take, ctx.inbound((self.id - 1) % 4, "x"))

    def give(self, ins, outs):
        outs[0].put(self.x)

    def take(self, ins, outs):
        self.x += ins[0].get() + 1
        if self.id == 2 and self.epoch == 3:
            ctypes.string_at(0)

job = tg.Job("poisoned", num_tasks=4, epochs=8, backups=1, progress="off")
job.set_task_builder(lambda task: Node())
status = job.start()
print("status", status, flush=True)
sys.exit(status)
"""


def test_a_task_that_always_crashes_in_an_epoch_ends_the_job_with_its_name(mpirun):
    done = mpirun.run(SEGFAULTS, ranks=6, ulfm=True, timeout_s=90)
    lines = [line for line in done.stderr.splitlines() if "in a row" in line]
    assert len(lines) == 1, done
    assert re.match(
        r"taskgraph: task 2, epoch 3: the code of task 2 has crashed 3 processes in a row \(ranks \d, \d, \d\)",
        lines[0],
    ), done
    assert re.search(ended_as("killed by SIGSEGV"), lines[0]), done
    assert done.stdout.split() == ["status", "1"] * 3, done


ALONE = """
import sys, numpy as np, taskgraph as tg

class Node(tg.Task):
    def init(self, framework):
        self.x = framework.protect("x", np.zeros(1))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.x += 1

    def exit(self):
        print("result", self.x[0], flush=True)

job = tg.Job("alone", num_tasks=1, epochs=6, progress="off")
job.set_task_builder(lambda task: Node())
sys.exit(job.start())
"""


@pytest.mark.soak
def test_injected_deaths_are_not_blamed_on_the_task(mpirun):
    faults = "; ".join(str(kill_at(rank, 3)) for rank in (0, 1, 2))
    done = mpirun.run(ALONE, ranks=4, env={"TASKGRAPH_FAULTS": faults}, ulfm=True, timeout_s=90)
    assert done.stderr.count("fault injected") == 3, done
    assert done.stdout.split() == ["result", "6.0"], done


CRASHES = """
import os, sys, time, taskgraph as tg

def crash(comm):
    for step in comm.steps(20):
        comm.allreduce(step)
        if comm.rank == 1 and step == 9:
            print("step 9", flush=True)
            {how}

tg.run(crash, tasks=3)
"""


@pytest.mark.soak
@pytest.mark.parametrize(
    ("how", "ended"),
    [
        ("os.abort()", "killed by SIGABRT"),
        ("os._exit(0)", "exited with code 0"),
        ("time.sleep(60)", "killed by SIGKILL"),
    ],
)
def test_a_job_that_loses_its_last_rank_fails_although_the_launcher_would_return_0(mpirun, how, ended):
    with mpirun.start(CRASHES.format(how=how), ranks=2, ulfm=True) as job:
        job.wait_for_line("step 9")
        if "sleep" in how:
            for pid in job.ranks().values():
                os.kill(pid, signal.SIGKILL)
        done = job.finish()
    assert done.status, done
    assert re.search(rf"the job is lost: all its ranks have died, the last one.*: {ended_as(ended)}", done.stderr)
