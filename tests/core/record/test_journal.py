"""A record is kept up to date, and goes on across attempts and runs."""

from dataclasses import replace

from taskgraph.core.protocol.decision import initial_decision
from taskgraph.core.protocol.lost_time import Ledger
from taskgraph.core.protocol.placement import Layout
from taskgraph.core.protocol.pulse import JobPosition
from taskgraph.core.record import bounds
from taskgraph.core.record.format import encode
from taskgraph.core.record.journal import Journal
from taskgraph.core.record.model import Carried, Event, RankRecord, Record, Times, Variable
from taskgraph.core.record.status import Status, merge

BEFORE_LOOP = JobPosition("step", 0, is_in_loop=False)


def journal(run, attempt, at, earlier=None, hosts="ab"):
    fresh = Record(name="j", id=run, kind="tg.run", began_at=at, written_at=at, position=BEFORE_LOOP, num_tasks=3)
    made = Journal(replace(fresh, carried=Carried(run, attempt)), earlier)
    made.adopt(initial_decision(dict(enumerate(hosts)), Layout(((0, 1), (0, 1), (1, 0)))))
    return made


def told(seconds, hosts="ab"):
    return Status(ranks=tuple(RankRecord(rank=at, host=host, sampled=Times(seconds)) for at, host in enumerate(hosts)))


def first_attempt():
    first = journal("run1", "0", at=100)
    first.advance(160, JobPosition("step", 50, 100), Ledger(failures=1, settled_s=2))
    first.take_in(told(60))
    return first.record


def test_ranks_have_their_tasks_and_backups_as_ranges():
    assert [(one.tasks, one.backups) for one in first_attempt().ranks] == [
        (((0, 2),), ((2, 3),)),
        (((2, 3),), ((0, 2),)),
    ]


def test_a_relaunch_counts_as_running_time_and_its_ledger_has_all_failures_of_the_run():
    second = journal("run1", "1", at=170, earlier=first_attempt())
    second.advance(180, JobPosition("step", 60, 100), Ledger(failures=2, settled_s=12))
    assert (second.record.running_s, second.record.failures, second.record.lost_s) == (80, 2, 12)


def test_the_pause_before_a_resume_does_not_count_and_the_totals_add_up():
    resumed = journal("run2", "0", at=9000, earlier=first_attempt())
    resumed.advance(9010, JobPosition("step", 60, 100), Ledger(failures=1, settled_s=3))
    again = journal("run2", "1", at=9010, earlier=resumed.record)
    again.advance(9020, JobPosition("step", 70, 100), Ledger(failures=2, settled_s=4))
    assert (again.record.id, again.record.running_s, again.record.failures, again.record.lost_s) == ("run1", 80, 3, 6)


def test_on_the_way_back_to_its_loop_a_job_is_where_it_was():
    second = journal("run1", "1", at=170, earlier=first_attempt())
    second.advance(171, BEFORE_LOOP, Ledger())
    assert (second.record.position.done, second.record.history[-1].steps) == (50, 50)


def test_the_times_of_a_rank_add_up_across_attempts_unless_it_is_on_another_host():
    second = journal("run1", "1", at=170, earlier=first_attempt(), hosts="ac")
    second.take_in(told(3, "ac"))
    second.take_in(told(5, "ac"))
    assert [one.sampled.computing_s for one in second.record.ranks] == [65, 5]


def test_a_rank_that_takes_the_record_over_counts_no_time_twice():
    successor = journal("run1", "0", at=161, earlier=first_attempt())
    successor.take_in(told(62))
    assert [one.sampled.computing_s for one in successor.record.ranks] == [62, 62]


def test_a_long_boundary_is_news_once_and_again_if_it_doubles():
    kept = journal("run1", "0", at=0)
    told_of = [kept.take_in(Status(boundary=Event(kind="boundary", at=1, step=1, cost_s=s))) for s in (1, 7.7, 8, 16)]
    assert [one and one.cost_s for one in told_of] == [None, 7.7, None, 16]


def test_a_checkpoint_that_is_told_again_and_again_counts_once():
    kept, status = journal("run1", "0", at=0), Status(checkpoints=(Event(kind="checkpoint", at=5, step=1),))
    kept.take_in(status)
    kept.take_in(status)
    assert (kept.record.checkpoints, kept.record.checkpoint_at) == (1, 5)


def test_the_variables_of_a_dead_rank_are_not_added_to_those_of_its_successor():
    dead, successor = Status(variables=(Variable("u", 8),)), Status(generation=1, variables=(Variable("u", 16, 2),))
    assert merge([dead, successor]).variables == (Variable("u", 16, 2),)


def test_the_size_of_a_record_stops_growing():
    kept, sizes = journal("run1", "0", at=0), []
    for second in range(1, 4 * bounds.POINTS + 1):
        kept.advance(1e9 + second, JobPosition("step", 10**6 + 1000 * second), Ledger())
        kept.add(Event(kind="boundary", at=1e9 + second, step=10**6, cost_s=0.5))
        sizes += [len(encode(kept.record))] if second % bounds.POINTS == 0 else []
    assert max(sizes) - min(sizes) < 100
