"""The rules for a launch that ends early: what is rescued, who waits for that, the requeue, and the deadline."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.config import Config
from taskgraph.core.checkpoints.schedule import CheckpointSchedule
from taskgraph.core.protocol.checkpoints import MARGIN_S
from taskgraph.core.protocol.inventory import NO_COMMIT, SnapshotRange
from taskgraph.core.protocol.requeue import MOST_RESTARTS, EndedBatchJob, shows_cancellation, why_not_requeue
from taskgraph.core.protocol.rescue import RescuePlan, plan_rescue
from taskgraph.core.protocol.resume_after_relaunch import InheritedSnapshots
from taskgraph.core.protocol.single_run import Heartbeat, RescueWait


def holding(*snapshots, entered):
    return InheritedSnapshots(snapshots, NO_COMMIT._replace(generation=0, safe=1), 0, ((0, 0),), entered)


@given(st.lists(st.sets(st.tuples(st.integers(0, 3), st.integers(1, 4))), min_size=1, max_size=6), st.integers(1, 4))
def test_a_rescue_writes_the_newest_committed_boundary_of_all_tasks_from_hosts_that_hold_it(hosts, entered):
    held = {
        f"h{number}": holding(*(SnapshotRange(range(task, task + 1), at, 0) for task, at in pairs), entered=entered)
        for number, pairs in enumerate(hosts)
    }
    whole = [at for at in range(1, entered + 1) if all((task, at) in set().union(*hosts) for task in range(4))]
    plan = plan_rescue(held, 4, 0)
    assert (plan and plan.boundary) == max(whole, default=None)
    for task, writer in enumerate(plan.writers if plan else ()):
        assert (task, plan.boundary) in hosts[int(writer[1:])]


def test_the_host_that_knows_of_more_calls_writes_a_task():
    held = {
        "backup": holding(SnapshotRange(range(2), 3, 0), entered=3),
        "primary": holding(SnapshotRange(range(2), 3, 0, calls_done=1), entered=3),
    }
    assert plan_rescue(held, 2, 0).writers == ("primary", "primary")


@given(st.integers(1, 70).flatmap(lambda hosts: st.permutations([f"n{host}" for host in range(hosts)])))
def test_only_the_last_writer_of_a_rescue_looks_for_all_files_and_the_others_leave_few_notes(order):
    plan, notes, at_the_top = RescuePlan(1, 1, (), tuple(sorted(order))), set(), []
    for host in order:
        if all(notes.add(own) or other in notes for own, other in plan.meetings(host)):
            at_the_top.append(host)
    assert at_the_top == order[-1:]
    assert len(notes) == 2 * (len(order) - 1)


DEAD = Heartbeat(run="0" * 16, host="n1", user="me", since="", machine="", rank=(1, 1))


def test_a_new_run_does_not_wait_for_a_rescue_that_nobody_can_make():
    assert not RescueWait(0.0).goes_on(DEAD, b"", False, 0.0)


def test_a_new_run_waits_for_a_rescue_as_long_as_its_pulse_changes():
    wait, dead = RescueWait(0.0), replace(DEAD, has_other_rescuers=True)
    assert wait.goes_on(dead, b"", False, 6.0)
    assert all(wait.goes_on(dead, b"%d" % now, False, now) for now in range(7, 1000))
    assert not wait.goes_on(dead, b"999", False, 1010.0)


LOST = EndedBatchJob(loss="host n2 was lost", restarts=0, is_queued=False, allows_requeue=True, was_cut_off=False)


def test_a_job_whose_script_has_ended_after_a_loss_is_requeued():
    assert why_not_requeue(LOST) is None


@pytest.mark.parametrize(
    "doubt",
    [
        {"loss": ""},
        {"was_cut_off": True},
        {"was_cut_off": None},
        {"allows_requeue": False},
        {"is_queued": True},
        {"restarts": MOST_RESTARTS},
    ],
    ids=str,
)
def test_any_doubt_prevents_a_requeue(doubt):
    assert why_not_requeue(replace(LOST, **doubt)) is not None


def test_only_the_notice_of_this_job_shows_a_cancellation():
    line = "slurmstepd-n1: error: *** JOB 31 ON n1 CANCELLED AT 2027-01-01T10:29:24 ***"
    assert shows_cancellation(line, "31") and not shows_cancellation(line, "3")
    assert not shows_cancellation(line.replace("JOB 31", "STEP 31.0"), "31")


@given(st.integers(300, 20_000), st.integers(1, 30), st.integers(1, 20), st.booleans())
def test_a_checkpoint_is_complete_shortly_before_the_time_limit(limit_s, cost_s, epoch_s, is_measured):
    now, completed = 0, []
    schedule = CheckpointSchedule(Config(name="job", num_tasks=1), lambda: now, lambda: limit_s - now)
    schedule.is_last_call(0)
    while now < limit_s:
        if (is_measured and not now) or schedule.is_last_call(now // epoch_s):
            now += epoch_s + cost_s
            schedule.completed(now - cost_s)
            completed.append(now)
        now += 1
    in_time = [at for at in completed if at < limit_s]
    assert limit_s - max(in_time) <= 2 * cost_s + 4 * epoch_s + 2 * MARGIN_S + 2
    assert len(completed) <= 3
