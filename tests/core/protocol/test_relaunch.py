"""What a supervisor does when a launcher has ended, and where a job that is launched again goes on."""

from __future__ import annotations

import signal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.protocol.attempts import (
    GENERATIONS,
    are_of_one_run,
    attempt_id_of,
    first_generation,
    generations_before,
)
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import STOPPED_EARLY, Ending
from taskgraph.core.protocol.history import in_current_history
from taskgraph.core.protocol.inventory import NO_COMMIT, CommitPoint, SnapshotId, SnapshotRange
from taskgraph.core.protocol.placement import assign
from taskgraph.core.protocol.relaunch import Done, EndedAttempt, GiveUp, Relaunch, Wish, after, from_hydra
from taskgraph.core.protocol.replication import Replication
from taskgraph.core.protocol.resume_after_relaunch import (
    InheritedSnapshots,
    StateLost,
    first_decision_after_relaunch,
    handovers,
)


def attempt(**fields) -> EndedAttempt:
    return EndedAttempt(**{"status": -9, "reached": True, **fields})


# ---- after a launcher has ended ----


@given(st.integers(-64, 255), st.integers(0, 255))
def test_what_the_framework_said_counts_and_not_the_status_of_the_launcher(status, said):
    assert after([attempt(status=status, survived=True, ending=Ending(status=said))], 5) == Done(said)


@pytest.mark.parametrize(
    ("fields", "has_exited_early", "outcome"),
    [
        ({"reached": False}, False, Relaunch),
        ({"reached": False}, True, GiveUp),
        ({"ending": Ending(status=0), "cut_off": True}, False, Relaunch),
        ({"ending": Ending(status=0), "cut_off": True, "program_status": 9}, False, Done),
        ({"ending": Ending(status=0)}, False, Done),
    ],
    ids=["killed before", "exits before", "killed after", "exits after", "ends on another host"],
)
def test_hydras_status_9_is_a_kill_unless_the_program_may_have_chosen_it(fields, has_exited_early, outcome):
    found = after([from_hydra(attempt(status=9, **fields), has_exited_early=has_exited_early)], 5)
    assert isinstance(found, outcome)
    assert outcome is Relaunch or found.status == 9


@pytest.mark.parametrize(
    ("fields", "outcome"),
    [
        ({"reached": False, "vanished": (1,)}, Relaunch),
        ({"reached": False}, GiveUp),
        ({"ending": Ending(status=0), "cut_off": True}, Relaunch),
        ({"ending": Ending(status=0), "cut_off": True, "program_status": 255}, Done),
    ],
    ids=["killed before", "no rank starts", "killed after", "exits after"],
)
def test_intels_status_255_is_a_kill_if_a_rank_was_cut_off(fields, outcome):
    found = after([from_hydra(attempt(status=255, **fields), has_exited_early=False)], 5)
    assert isinstance(found, outcome)
    assert outcome is Relaunch or found.status == 255


def test_a_later_boundary_at_the_same_position_of_a_loop_is_no_progress():
    assert isinstance(after([attempt(boundary=at, position="end") for at in range(4)], 9), GiveUp)
    assert isinstance(after([attempt(boundary=at, position=str(at // 3)) for at in range(4)], 9), Relaunch)


def test_the_task_that_ran_at_the_end_of_each_attempt_is_named():
    attempts = [attempt(boundary=3, working=frozenset(tasks)) for tasks in ([1], [0, 2], [2], [1, 2])]
    given_up = after(attempts, 9)
    assert isinstance(given_up, GiveUp)
    assert "made no progress. Task 2 was running" in given_up.why


@pytest.mark.parametrize(
    ("status", "fields", "verdict"),
    [
        (5, {}, Done(5)),  # a rank on another machine failed after the job
        (0, {"program_status": 5, "survived": True}, Done(5)),
        (-15, {"hung": True}, Done(0)),
        (-6, {}, Done(0)),  # the launcher crashed when all was over
        (139, {"cut_off": True}, Done(139)),
        (0, {"cut_off": True}, Relaunch("a rank was killed before the program had finished")),
        (137, {"cut_off": True}, Relaunch("a rank was killed before the program had finished")),
        (0, {"cut_off": True, "program_status": 5}, Done(5)),
        (-9, {"cut_off": True}, Relaunch("the launcher was killed by signal 9 before the program had finished")),
        (-15, {"cut_off": True, "interrupted": 15}, GiveUp(143, "ended by signal 15")),
    ],
)
def test_after_a_successful_job_the_status_is_that_of_the_program(status, fields, verdict):
    assert after([attempt(status=status, ending=Ending(status=0), **fields)], 5) == verdict


@pytest.mark.parametrize("status", [0, 1, 137, -9])
def test_a_job_that_is_not_over_is_launched_again_whatever_the_status(status):
    assert isinstance(after([attempt(status=status, boundary=4)], 5), Relaunch)


@pytest.mark.parametrize(
    ("status", "verdict"),
    [(0, Done), (7, GiveUp), (213, GiveUp), (134, GiveUp), (-6, GiveUp), (137, Relaunch), (-9, Relaunch)],
)
def test_a_program_that_ends_by_itself_before_its_job_starts_would_do_so_again(status, verdict):
    assert isinstance(after([attempt(status=status, reached=False)], 5), verdict)


@pytest.mark.parametrize(("status", "verdict"), [(0, GiveUp), (1, Relaunch)])
def test_a_launcher_may_fail_where_an_earlier_one_did_not(status, verdict):
    assert isinstance(after([attempt(boundary=4), attempt(status=status, reached=False)], 5), verdict)


@pytest.mark.parametrize(
    ("status", "first", "verdict"),
    [
        (1, {}, GiveUp),
        (213, {}, GiveUp),
        (-6, {}, GiveUp),  # Open MPI's launcher may crash when a rank has ended
        (-11, {}, GiveUp),
        (134, {}, GiveUp),
        (139, {}, GiveUp),
        (0, {}, Relaunch),  # a launcher says so of the loss of a daemon
        (137, {}, Relaunch),
        (-9, {}, Relaunch),
        (1, {"met": True}, Relaunch),
        (-6, {"met": True}, Relaunch),
        (1, {"boundary": 4}, Relaunch),
    ],
)
def test_a_rank_that_ends_by_itself_while_others_start_would_do_so_again_unless_they_had_met_before(
    status, first, verdict
):
    attempts = [attempt(**first)] * bool(first) + [attempt(status=status)]
    assert isinstance(after(attempts, 5), verdict)


@given(st.integers(-64, 255), st.booleans())
def test_a_launcher_that_hangs_after_its_ranks_says_nothing_with_its_status(status, reached):
    hung = attempt(status=status, reached=reached, hung=True)
    verdict = after([hung], 5)
    assert isinstance(verdict, GiveUp)
    assert verdict.status != 0
    assert isinstance(after([attempt(boundary=4), hung], 5), Relaunch)
    assert after([attempt(status=status, hung=True, ending=Ending(status=3))], 5) == Done(3)


def test_a_rank_that_is_killed_while_others_start_would_not_do_so_again():
    assert isinstance(after([attempt(status=1, hung=True, killed_rank=True)], 5), Relaunch)


@given(st.integers(-64, 255), st.booleans(), st.booleans(), st.one_of(st.none(), st.integers(0, 9)))
def test_who_interrupts_a_job_does_not_want_it_launched_again(status, reached, met, boundary):
    last = attempt(status=status, reached=reached, met=met, boundary=boundary, interrupted=15)
    assert after([last], 5) == GiveUp(143, "ended by signal 15")
    assert after([attempt(boundary=4), last], 5) == GiveUp(143, "ended by signal 15")


def test_a_signal_after_a_finished_job_is_not_reported_as_its_failure():
    last = attempt(status=1, interrupted=15, met=True, ending=Ending(status=0))
    assert after([last], 5) == GiveUp(143, "ended by signal 15")


def test_who_interrupts_a_job_that_then_stops_is_told_that_it_did():
    stopped = Ending(status=STOPPED_EARLY, message="rank 0 was asked to stop the job")
    assert after([attempt(interrupted=15, met=True, ending=stopped)], 5) == Done(STOPPED_EARLY, stopped.describe())


USR1, TERM, HUP, INT = signal.SIGUSR1, signal.SIGTERM, signal.SIGHUP, signal.SIGINT


@pytest.mark.parametrize(
    ("signals", "wish", "ends_unless_it_stops", "ends_whatever"),
    [
        ([], Wish(), False, False),
        ([USR1], Wish(stop=USR1), False, False),
        ([USR1, USR1], Wish(stop=USR1), False, False),
        ([TERM], Wish(stop=TERM, end=TERM), True, False),
        ([HUP], Wish(stop=HUP, end=HUP), True, False),
        ([TERM, USR1], Wish(stop=TERM, end=TERM), True, False),
        ([INT], Wish(stop=INT, end=INT), True, False),
        ([USR1, TERM], Wish(stop=USR1, end=TERM, at_once=True), True, True),
        ([TERM, TERM], Wish(stop=TERM, end=TERM, at_once=True), True, True),
        ([TERM, INT], Wish(stop=TERM, end=INT, at_once=True), True, True),
    ],
)
def test_the_first_signal_lets_a_job_stop_early_that_can_and_a_second_ends_it(
    signals, wish, ends_unless_it_stops, ends_whatever
):
    assert Wish.of(signals) == wish
    assert wish.ends(stopping=False) == ends_unless_it_stops
    assert wish.ends(stopping=True) == ends_whatever


@pytest.mark.parametrize(
    ("boundaries", "verdict"),
    [
        ([0, 0, 0], Relaunch),
        ([0, 0, 0, 0], GiveUp),
        ([0, None, None, None], GiveUp),
        ([None, 0, 0, 0, 0], GiveUp),
        ([0, 0, 0, 5], Relaunch),
        ([0, 5, 4, 5, 5], GiveUp),
        ([0, 5, 4, 5, 6], Relaunch),
        ([5, 4, 3, 2], GiveUp),
    ],
)
def test_three_relaunches_that_come_no_further_are_enough(boundaries, verdict):
    assert isinstance(after([attempt(boundary=boundary) for boundary in boundaries], 100), verdict)


@given(st.integers(0, 20), st.integers(1, 40))
def test_there_are_never_more_relaunches_than_the_limit(limit, launches):
    attempts = [attempt(boundary=n) for n in range(launches)]
    assert isinstance(after(attempts, limit), Relaunch) == (launches <= limit)


@given(st.lists(st.one_of(st.none(), st.integers(0, 10)), min_size=1, max_size=30))
def test_a_job_that_is_given_up_is_told_why_and_never_a_success(boundaries):
    verdict = after([attempt(boundary=boundary, status=0) for boundary in boundaries], 10)
    if isinstance(verdict, GiveUp):
        assert verdict.status != 0
        assert verdict.why


@given(st.integers(0, 4095), st.integers(0, 4095), st.integers(0, GENERATIONS - 1))
def test_no_generation_ever_returns_and_all_fit_the_wire(one, other, failures):
    generation = first_generation(one) + failures
    assert generation < 2**32
    assert generations_before(generation) == failures
    assert (first_generation(other) > generation) == (other > one)


def test_attempts_of_one_run_follow_each_other_and_no_other():
    assert are_of_one_run(attempt_id_of(1, "0" * 13), attempt_id_of(0, "0" * 13))
    assert not are_of_one_run(attempt_id_of(1, "0" * 13), attempt_id_of(0, "0" * 12 + "1"))


# ---- where it goes on ----

HOSTS = {0: "a", 1: "b", 2: "c"}
A = first_generation(1)


def inherit(*slots: tuple[int, int, int], committed: CommitPoint = NO_COMMIT, history=((0, 0),)) -> InheritedSnapshots:
    """Return what a host has: task, boundary, generation of each snapshot."""
    held = tuple(SnapshotRange(range(task, task + 1), *rest) for task, *rest in slots)
    generation, entered = (max((slot[field] for slot in held), default=-1) for field in (2, 1))
    return InheritedSnapshots(held, committed, generation, tuple(history), entered)


def again(inherited, *, host_of=None, tasks=3, had_begun=True, number=1, **options):
    host_of = HOSTS if host_of is None else host_of
    layout = assign(tasks, list(host_of.values()), 0, "buddy")
    return first_decision_after_relaunch(number, host_of, layout, inherited, had_begun=had_begun, **options)


def each_its_own(boundary: int, committed: CommitPoint = NO_COMMIT) -> dict[str, InheritedSnapshots]:
    return {host: inherit((task, boundary, 0), committed=committed) for task, host in enumerate("abc")}


def test_a_job_goes_on_at_the_newest_boundary_that_every_task_has():
    committed = CommitPoint(0, 7, 7)
    held = {
        "a": inherit((0, 7, 0), (0, 8, 0), committed=committed),
        "b": inherit((1, 7, 0), (1, 8, 0)),
        "c": inherit((2, 7, 0)),
    }
    decision = again(held)
    assert isinstance(decision, Decision)
    assert (decision.generation, decision.boundary, decision.safe, decision.committed_called) == (A, 7, 7, 7)
    assert decision.rebuild == ()
    assert decision.holders == tuple(map(frozenset, "abc"))
    assert not decision.undoes


def test_tasks_are_spread_over_the_new_ranks_and_holders_send_the_snapshots_that_hosts_lack():
    held = {"a": inherit((2, 5, 0), (0, 5, 0)), "c": inherit((1, 5, 0))}
    decision = again(held, host_of={0: "a", 1: "spare", 2: "c"})
    assert isinstance(decision, Decision)
    decision, senders = handovers(decision)
    assert [decision.layout.primary(task) for task in range(3)] == [0, 1, 2]
    assert (senders, decision.rebuild) == ({1: 2, 2: 0}, (1, 2))


def test_the_ranks_of_a_host_share_the_work_of_sending_its_snapshots():
    held = {"a": inherit(*((task, 5, 0) for task in range(8)))}
    _, senders = handovers(again(held, host_of=dict(enumerate(["a"] * 4 + ["spare"] * 4)), tasks=8))
    assert senders == {4: 0, 5: 1, 6: 2, 7: 3}


def test_a_backup_that_has_handed_a_snapshot_over_gets_no_second_one_and_keeps_no_older_one():
    held = {"a": inherit((0, 4, 0), (0, 5, 0), (1, 4, 0), (1, 5, 0), committed=CommitPoint(0, 4, 4))}
    host_of = {0: "a", 1: "spare"}
    found = first_decision_after_relaunch(1, host_of, assign(2, ["a", "spare"], 1, "buddy"), held, had_begun=True)
    decision, _ = handovers(found)
    assert decision.safe == decision.boundary == 5
    replication = Replication(decision, "spare", [1])
    assert [len(replication.saved([SnapshotId(1, at, A)], at)) for at in (5, 6)] == [0, 1]


def test_a_snapshot_of_a_history_that_was_given_up_does_not_count():
    history = ((0, 0), (1, 5))  # generation 1 resumed at 5, so 6 of generation 0 is no more
    held = {
        "a": inherit((0, 5, 0), (0, 6, 1), history=history),
        "b": inherit((1, 5, 0), (1, 6, 0)),
        "c": inherit((2, 5, 0), (2, 6, 0)),
    }
    decision = again(held)
    assert isinstance(decision, Decision)
    assert decision.boundary == 5
    assert decision.history == {0: 0, 1: 5, A: 5}
    assert not in_current_history(6, 0, decision.history)


def test_a_job_that_has_committed_nothing_starts_anew_and_keeps_what_it_has():
    decision = again({"b": inherit((1, 0, 0))})
    assert isinstance(decision, Decision)
    assert (decision.boundary, decision.rebuild) == (0, (0, 2))


def test_where_a_host_is_gone_that_alone_held_a_task_there_is_no_way_back():
    held = each_its_own(7, CommitPoint(0, 7, 7))
    del held["b"]
    assert isinstance(again(held, host_of={0: "a", 1: "a", 2: "c"}), StateLost)


def test_with_a_checkpoint_there_is_one():
    held = each_its_own(7, CommitPoint(0, 7, 7))
    del held["b"]
    assert again(held, host_of={0: "a", 1: "a", 2: "c"}, checkpoint=4) is None


@pytest.mark.parametrize(("checkpoint", "boundary"), [(6, 7), (7, 7), (8, None)])
def test_the_newer_of_memory_and_checkpoint_rules(checkpoint, boundary):
    decision = again(each_its_own(7, CommitPoint(0, 7, 7)), checkpoint=checkpoint)
    assert (None if decision is None else decision.boundary) == boundary


def test_a_job_of_which_no_host_knows_anything_starts_anew_only_where_it_had_not_begun():
    assert again({}, had_begun=False) is None
    assert isinstance(again({}, had_begun=True), StateLost)
    assert again({}, had_begun=True, checkpoint=3) is None


def test_a_status_that_was_asked_for_survives():
    held = {host: inherit((task, 4, 0, 3), committed=CommitPoint(0, 4, 4)) for task, host in enumerate("abc")}
    decision = again(held)
    assert isinstance(decision, Decision)
    assert decision.exit_status == 3


def test_a_decision_that_follows_others_survives_its_way_through_etcd():
    decision = again(each_its_own(7, CommitPoint(0, 7, 7)))
    assert isinstance(decision, Decision)
    assert Decision.decode(decision.encode()) == decision


def test_a_relaunch_that_exits_before_its_unfinished_job_is_no_success():
    killed = EndedAttempt(status=137, reached=True, met=True, boundary=0)
    outcome = after([killed, EndedAttempt(status=0, reached=False)], 10)
    assert outcome.status == 1 and "tg.resuming()" in outcome.why


def test_a_program_that_the_supervisor_has_cut_off_on_another_host_has_not_succeeded():
    finished = {"boundary": 0, "ending": Ending(status=0), "ended_elsewhere": True}
    assert isinstance(after([attempt(status=1, hung=True, **finished)], 5), Relaunch)
    assert after([attempt(status=0, **finished)], 5) == Done(0)
