"""Which hosts an attempt gets, when a launch pays, and how much time counts as lost."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.protocol.lost_time import Ledger
from taskgraph.core.protocol.pulse import JobPosition, Pulse
from taskgraph.core.protocol.stacks import describe, shorten
from taskgraph.core.protocol.strength import Plan, gain_s, is_same_host, load_of, place

FOUR = dict.fromkeys("abcd", 2)
SLOTS = st.dictionaries(st.sampled_from("abcdef"), st.integers(1, 5), min_size=1)


def without(host):
    return {name: slots for name, slots in FOUR.items() if name != host}


def test_a_spare_host_gets_ranks_only_in_place_of_another():
    options = {"before": dict.fromkeys("ab", 2), "spares": "cd", "strength": 4}
    assert place(FOUR, 8, **options).ranks_of == {"a": 2, "b": 2}
    assert place(without("b"), 8, **options).ranks_of == {"a": 2, "c": 2}


def test_the_ranks_of_other_hosts_keep_their_numbers_when_a_spare_one_steps_in():
    plan = place(without("b"), 6, before=dict.fromkeys("abc", 2), spares="d", strength=6)
    assert list(plan.ranks_of.items()) == [("a", 2), ("d", 2), ("c", 2)]


def test_a_host_that_comes_back_does_not_push_out_the_spare_that_has_the_snapshots():
    assert place(FOUR, 4, before={"a": 2, "d": 2}, spares="d", strength=4).ranks_of == {"a": 2, "d": 2}


def test_a_suspect_host_is_left_out_only_if_there_is_room_and_only_one_at_a_time():
    before = dict.fromkeys("abc", 2)
    assert list(place(FOUR, 6, before=before, spares="d", strength=6, suspects="b").ranks_of) == ["a", "d", "c"]
    assert list(place(without("d"), 6, before=before, strength=6, suspects="b").ranks_of) == ["a", "b", "c"]
    six = dict.fromkeys("abcdef", 2)
    assert list(place(six, 6, before=before, strength=6, suspects="bc").ranks_of) == ["a", "d", "c"]


def test_ranks_share_slots_only_if_the_program_needs_them_all():
    assert place({"a": 2, "c": 1}, 6, before={}).ranks == 3
    plan = place({"a": 2, "c": 1}, 6, before={}, needs_all=True)
    assert (plan.ranks_of, plan.capacity, plan.crowding) == ({"a": 4, "c": 2}, 3, 2)


@given(SLOTS, SLOTS, st.integers(1, 30), st.booleans(), st.booleans())
def test_a_host_that_had_ranks_and_answers_keeps_some(first, then, ranks, needs_all, spreads):
    before = place(first, ranks, before={}, needs_all=True, spreads=spreads).ranks_of
    plan = place(then, ranks, before=before, needs_all=needs_all, spreads=spreads)
    assert plan.ranks_of.keys() >= before.keys() & then.keys()
    assert plan.ranks == (ranks if needs_all else min(ranks, sum(then.values())))
    assert needs_all or plan.crowding == 1


def test_a_host_may_be_named_with_its_domain_or_a_user():
    assert is_same_host("me@N1", "n1.cluster") and not is_same_host("n1", "n10")


class Run:
    """Feeds a ledger as a job does."""

    def __init__(self, load=1):
        self.ledger, self.now, self.step, self.loop = Ledger(load, load), 0.0, 0, 0
        self.ledger.note(0.0, 0)

    def steps(self, count, each_s):
        for _ in range(count):
            self.now, self.step = self.now + each_s, self.step + 1
            self.ledger.note(self.now, self.step, self.loop)
        return self

    def fail(self, *, load, takes_s=0.0, back=0):
        self.now, self.step = self.now + takes_s, self.step - back
        self.ledger.interrupt(self.now, load, 0.0)
        return self

    def pulse(self, total):
        position = JobPosition("step", self.step, total)
        return Pulse(attempt=0, position=position, began_at=0.0, tasks=6, ranks=5, hosts=["a"], ledger=self.ledger)


def test_the_pause_of_a_recovery_is_lost_although_later_steps_are_faster():
    run = Run().steps(100, 0.01).fail(load=2, takes_s=0.05)
    run.ledger.pause(0.05)
    assert run.steps(100, 0.005).ledger.lost_s == pytest.approx(0.05)


def test_slower_steps_count_as_lost_time():
    run = Run().steps(100, 0.01).fail(load=2, takes_s=0.025).steps(500, 0.02)
    assert run.ledger.lost_s == pytest.approx(5.025)


@given(st.lists(st.tuples(st.integers(1, 3), st.floats(0, 5), st.integers(0, 20), st.integers(25, 80)), max_size=5))
def test_the_lost_time_is_what_the_job_took_beyond_its_steps_at_full_strength(failures):
    run = Run().steps(50, 0.1)
    for load, takes_s, back, steps in failures:
        run.fail(load=load, takes_s=takes_s, back=back).steps(steps, 0.1 * load)
    assert run.ledger.lost_s == pytest.approx(run.now - 0.1 * run.step, abs=1e-6)


def test_steps_that_become_slower_by_themselves_are_no_loss():
    assert Run().steps(50, 0.1).fail(load=1, takes_s=2).steps(10, 0.1).steps(99, 1).ledger.lost_s == pytest.approx(2)


def test_each_loop_has_its_own_time_for_a_step():
    run = Run().steps(50, 0.001).fail(load=2).steps(1, 0.001)
    run.loop = 51
    assert run.steps(1, 0.001).steps(10, 2.0).ledger.lost_s == pytest.approx(10)


def test_a_failure_in_the_first_step_is_judged_by_later_ones():
    assert Run().fail(load=1, takes_s=3).steps(5, 10).ledger.lost_s == pytest.approx(3)


def test_a_launch_counts_also_if_slow_first_steps_are_all_that_is_known():
    run = Run().steps(1, 5.0)
    run.ledger.alive_at, run.now, run.step = 6.0, 24.0, 100
    run.ledger.relaunch(run.now, 1)
    assert run.steps(5, 0.01).ledger.lost_s == pytest.approx(18)


def test_a_job_that_grows_has_lost_only_the_launch():
    run = Run(load=4).steps(20, 0.4).fail(load=1, takes_s=2).steps(50, 0.1)
    assert run.ledger.lost_s == pytest.approx(2)


def test_the_gain_of_a_launch_is_that_of_the_steps_that_remain():
    pulse = Run().steps(100, 0.01).fail(load=2).pulse(600)
    assert Pulse.decode(pulse.encode()) == pulse
    assert load_of(Plan({"a": 6}, {"a": 6}), pulse) == 1
    assert gain_s(pulse, 1, trusts_model=True) == pytest.approx(5)
    assert gain_s(pulse, 2, trusts_model=True) == gain_s(pulse, 1, trusts_model=False) == 0


def test_nothing_is_gained_if_fewer_ranks_are_measured_to_be_as_fast():
    pulse = Run().steps(100, 0.01).fail(load=2).steps(50, 0.01).pulse(600)
    assert gain_s(pulse, 1, trusts_model=True) == pytest.approx(0, abs=1e-9)


def test_stacks_have_only_the_threads_of_the_program_and_the_odd_one_first():
    def thread(*files):
        return "Thread 0x1 (most recent call first):\n" + "".join(f'  File "{one}", line 1 in f\n' for one in files)

    def stack(*task):
        dump = "\n".join(
            [thread("std", "ours", "std"), thread(*task, "ours", "std"), thread("ours/loops/run/api.py", "main.py")]
        )
        return shorten(dump, lambda file: file.startswith("ours"), "std".__eq__)

    waiting = stack("ours", "fit.py")
    assert describe({0: waiting, 1: waiting, 2: stack("std", "read.py")}).splitlines() == [
        "rank 2:",
        '  File "read.py", line 1, in f',
        '  File "std", line 1, in f',
        "ranks 0, 1:",
        '  File "fit.py", line 1, in f',
        "  waiting in taskgraph",
    ]
