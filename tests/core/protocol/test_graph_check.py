"""The root asks for the graphs only if two probes in a row show that an epoch is stuck."""

from __future__ import annotations

import pytest

from taskgraph.core.protocol.graph_check import GRAPHS, Activity, Answers, Question, is_stuck


def test_a_rank_answers_for_its_subtree_once_all_have_answered_the_newest_question():
    answers, old, new = Answers(0, [1, 2]), Question(3, 0), Question(3, 1)
    assert answers.asks(old)
    assert answers.add(1, old, Activity(5, True)) is None
    assert answers.asks(new)
    assert answers.add(2, old, Activity(1, True)) is None
    assert answers.add(0, new, Activity(10, True)) is None
    assert (answers.lacks(0), answers.lacks(1)) == (False, True)
    assert answers.add(2, new, Activity(20, False)) is None
    assert answers.add(1, new, Activity(30, True, is_receiving=True)) == Activity(60, False, True)


def test_the_graphs_of_a_subtree_are_joined():
    answers, question = Answers(0, [1]), Question(0, GRAPHS)
    answers.asks(question)
    answers.add(1, question, {1: (), 2: ()})
    assert answers.add(0, question, {0: ()}) == {0: (), 1: (), 2: ()}


def test_a_question_is_asked_once_and_no_probe_follows_the_graphs_of_its_epoch():
    answers = Answers(0, [])
    asked = [(4, 0), (4, 0), (4, 1), (4, GRAPHS), (4, 0), (3, GRAPHS), (5, 0)]
    assert [answers.asks(Question(*one)) for one in asked] == [True, False, True, True, False, False, True]


@pytest.mark.parametrize(
    ("before", "now", "right"),
    [
        (None, Activity(7, False), False),
        (Activity(6, False), Activity(7, False), False),
        (Activity(7, False, True), Activity(7, False, True), False),
        (Activity(7, False), Activity(7, False), True),
        (Activity(7, True), Activity(7, True), False),
    ],
)
def test_an_epoch_is_stuck_if_it_is_unfinished_and_nothing_has_moved(before, now, right):
    assert is_stuck(before, now) is right
