"""Which checkpoint a job goes on from, which are removed, and how often one is worth it."""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.protocol.checkpoints import (
    KEEP,
    MAX_BASE_AGE_S,
    Name,
    base_for_next,
    in_order,
    interval_s,
    next_boundary,
    to_remove,
)
from tests.helpers.checkpointed import OTHER, RUN, manifest_of


def of(boundary, run=RUN, generation=0, **rest):
    return manifest_of(Name(boundary, run, generation), **rest)


def test_the_newest_boundary_is_the_best():
    assert in_order([of(4), of(12), of(8)], set()) == [of(12), of(8), of(4)]


def test_checkpoints_of_a_finished_job_do_not_count():
    assert in_order([of(12)], {RUN}) == []
    assert in_order([of(12, OTHER, origin=OTHER, number=2), of(4)], {OTHER}) == []  # those before were given up


def test_the_last_run_to_begin_afresh_rules_however_far_another_came():
    again = of(2, OTHER, origin=OTHER, number=2)
    assert in_order([of(40), again], set()) == [again]


def test_of_the_runs_that_went_on_the_last_rules():
    later = of(44, OTHER, number=2)
    assert in_order([of(48), of(40), later], set()) == [later, of(48), of(40)]


def test_what_was_written_in_a_history_that_was_given_up_does_not_count():
    history = {0: 0, 1: 4}
    assert in_order([of(8), of(4), of(6, generation=1, history=history)], set()) == [
        of(6, generation=1, history=history),
        of(4),
    ]


@given(st.sets(st.integers(0, 50)), st.integers(0, 50))
def test_two_complete_ones_always_stay_and_only_the_run_of_the_newest_removes(boundaries, incomplete):
    complete = [of(boundary) for boundary in boundaries]
    there = {one.name for one in complete} | {Name(incomplete, OTHER, 0)}
    removed = to_remove(there, complete, RUN, None)
    assert {one.name for one in in_order(complete, set())[:KEEP]}.isdisjoint(removed)
    assert len(complete) < KEEP or len(there) - len(removed) == KEEP
    assert to_remove(there, complete, OTHER, None) == []


def test_what_another_run_wrote_that_may_live_is_not_removed():
    there = [of(4).name, of(8).name, Name(2, OTHER, 0), Name(2, RUN, 0)]
    assert to_remove(there, [of(4), of(8)], RUN, None, {OTHER}) == [Name(2, RUN, 0)]


def test_what_ranks_write_ahead_of_the_one_who_removes_stays():
    """At the end of the job each writes its part of the last state, while the checkpoint before may be completed."""
    there = [of(4).name, of(8).name, Name(10, RUN, 0)]
    assert to_remove(there, [of(4), of(8)], RUN, None) == []
    history = {0: 0, 1: 4}
    again = [of(4), of(6, generation=1, history=history)]  # the job has gone back behind it
    assert to_remove([*there, again[1].name], again, RUN, None) == [of(8).name, Name(10, RUN, 0)]


def test_what_is_being_written_is_not_removed():
    busy = Name(12, RUN, 0)
    assert to_remove([of(4).name, of(8).name, busy, Name(6, RUN, 0)], [of(4), of(8)], RUN, busy) == [Name(6, RUN, 0)]


@given(st.integers(0, 10**6), st.integers(0, 1000), st.integers(1, 1000))
def test_the_next_boundary_is_the_first_of_the_grid_that_is_far_enough(at, ahead, every):
    found = next_boundary(at, ahead, every)
    assert found % every == 0
    assert at + ahead < found <= at + ahead + every


def test_the_interval_is_that_of_young_and_daly():
    assert 400 < interval_s(1.0, 86400.0) < 420  # sqrt(2 * 1 * 86400) = 416
    assert interval_s(10.0, 4.0) == 4.0


@given(st.floats(1e-3, 1e4), st.floats(1, 1e6))
def test_a_dearer_checkpoint_is_written_less_often_and_never_back_to_back(cost, mtbf):
    assert interval_s(cost, mtbf) > 0
    assert cost >= 2 * mtbf or interval_s(cost, mtbf) >= cost


@given(st.integers(3, 12), st.integers(20, 200))
def test_more_checkpoints_are_spread_over_the_run(keep, written):
    complete = []
    for boundary in range(1, written + 1):
        complete.append(of(boundary))
        removed = to_remove([one.name for one in complete], complete, RUN, None, keep=keep)
        complete = [one for one in complete if one.name not in removed]
    boundaries = [0, *(one.name.boundary for one in complete)]
    assert (len(complete), boundaries[-2:]) == (keep, [written - 1, written])
    assert max(b - a for a, b in pairwise(boundaries)) <= 2.5 * written / (keep - 1)


def test_a_checkpoint_after_an_error_displaces_none():
    complete = [of(2), of(4), *(replace(of(boundary), after_error=True) for boundary in (5, 6))]
    assert to_remove([one.name for one in complete], complete, RUN, None) == []
    complete.append(of(8))
    assert to_remove([one.name for one in complete], complete, RUN, None) == [of(2).name]


def test_the_last_checkpoint_of_a_finished_run_stays_until_another_run_has_finished():
    complete = [of(8), of(9), *(of(boundary, OTHER, origin=OTHER, number=2) for boundary in (2, 4))]
    there = [manifest.name for manifest in complete]
    assert to_remove(there, complete, OTHER, None, finished={RUN}) == [of(8).name]
    assert to_remove(there, complete, OTHER, None, finished={RUN, OTHER}) == [of(8).name, of(9).name]


def test_no_checkpoint_builds_on_one_that_a_purge_by_age_would_soon_remove():
    base = replace(of(2), written=0.0, sizes=(1000,))
    newest = replace(of(4), written=MAX_BASE_AGE_S, sizes=(10,), base=base.name)
    for manifest in (base, newest):
        assert base_for_next(manifest, {base.name: base}, MAX_BASE_AGE_S) == base.name
        assert base_for_next(manifest, {base.name: base}, MAX_BASE_AGE_S + 1) is None
