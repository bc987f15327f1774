"""The root asks for the graphs only if two probes in a row show that nothing can move."""

from __future__ import annotations

import pytest

from taskgraph.core.protocol.graph import Ends
from taskgraph.core.protocol.graph_check import (
    Activity,
    Answers,
    Graphs,
    MissingValue,
    Question,
    Subject,
    hang_error,
    next_subject,
)
from taskgraph.ids import ChannelId, CollectiveId


def test_a_rank_answers_for_its_subtree_once_all_have_answered_the_newest_question():
    answers, old, new = Answers(0, [1, 2]), Question(1, Subject.ACTIVITY, 3), Question(2, Subject.ACTIVITY, 3)
    answers.ask(old)
    assert answers.add(1, old, Activity(5, 0, 0)) is None
    answers.ask(new)
    assert answers.add(2, old, Activity(1, 0, 0)) is None
    assert answers.add(0, new, Activity(10, 1, 2)) is None
    assert (answers.lacks(0), answers.lacks(1)) == (False, True)
    assert answers.add(2, new, Activity(20, 3, 4)) is None
    assert answers.add(1, new, Activity(30, 5, 6, is_excused=True)) == Activity(60, 9, 12, True)
    assert answers.question is None


def test_the_graphs_of_a_subtree_are_joined():
    answers, question, wait = Answers(0, [1]), Question(1, Subject.GRAPHS, 0), MissingValue(1, 0, ChannelId(0, 1, "a"))
    answers.ask(question)
    answers.add(1, question, Graphs({1: (), 2: ()}, [wait], True))
    assert answers.add(0, question, Graphs({0: ()}, [], False)) == Graphs({0: (), 1: (), 2: ()}, [wait], False)


@pytest.mark.parametrize(
    ("before", "now", "right"),
    [
        (None, Activity(7, 4, 4), Subject.ACTIVITY),
        (Activity(6, 4, 4), Activity(7, 4, 4), Subject.ACTIVITY),
        (Activity(7, 3, 3), Activity(7, 4, 4), Subject.ACTIVITY),
        (Activity(7, 4, 4, True), Activity(7, 4, 4, True), Subject.ACTIVITY),
        (Activity(7, 4, 3), Activity(7, 4, 3), Subject.STRANGERS),
        (Activity(7, 4, 3, True), Activity(7, 4, 3, True), Subject.STRANGERS),
        (Activity(7, 4, 4), Activity(7, 4, 4), Subject.GRAPHS),
    ],
)
def test_a_job_hangs_if_nothing_has_moved_and_nothing_is_under_way(before, now, right):
    assert next_subject(before, now) is right


@pytest.mark.parametrize("lost", [ChannelId(2, 1, "lost"), CollectiveId("broadcast", "lost", range(1, 2), 2, "")])
def test_a_hang_names_the_value_that_was_put_and_not_one_whose_sender_waits(lost):
    later = ChannelId(1, 0, "later")
    graphs = {0: (Ends((later,), ()),), 1: (Ends((lost,), (later,)),), 2: (Ends((), (lost,)),)}
    error = hang_error(Graphs(graphs, [MissingValue(0, 0, later), MissingValue(1, 0, lost)], True), 4)
    assert (error.task, error.epoch, error.channel) == (1, 4, lost)
    assert f"{lost}, which has been put" in str(error)
