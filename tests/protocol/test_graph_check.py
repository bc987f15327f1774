"""The root asks every rank what it has composed, and each graph is checked once."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from taskgraph.ids import ChannelId
from taskgraph.protocol.graph import Ends, TaskGraph
from taskgraph.protocol.graph_check import Composition, GraphCheck, Question

FINGERPRINT, GRAPH = Question


def graph(tag: str) -> TaskGraph:
    return (Ends((ChannelId(0, 1, tag),), ()),)


def test_the_root_asks_for_fingerprints_first_and_then_for_the_graph():
    check = GraphCheck([0, 1])
    assert check.asks(3, FINGERPRINT)
    assert not check.answered(3, Composition(0, 10))
    assert check.answered(3, Composition(1, 20))
    assert (check.graph, check.is_valid) == (None, False)
    assert check.asks(3, GRAPH)
    assert not check.answered(3, Composition(1, 20, {1: graph("b")}))
    assert check.answered(3, Composition(0, 10, {0: graph("a"), 2: ()}))
    assert check.graph == {0: graph("a"), 1: graph("b"), 2: ()}


def test_a_graph_that_has_passed_is_known_by_the_fingerprints_of_all_ranks():
    check = GraphCheck([0, 1])
    check.asks(0, GRAPH)
    check.answered(0, Composition(0, 2**64 - 1, {}))
    check.answered(0, Composition(1, 5, {}))
    check.passed()
    for epoch, (first, second, known) in enumerate([(1, 3, True), (1, 4, False), (2**64 - 1, 5, True)], 1):
        check.asks(epoch, FINGERPRINT)
        check.answered(epoch, Composition(0, first))
        assert check.answered(epoch, Composition(1, second))
        assert check.is_valid == known


def test_a_question_is_asked_once():
    check = GraphCheck([0, 1])
    assert check.asks(4, FINGERPRINT)
    assert not check.asks(4, FINGERPRINT)
    assert check.asks(4, GRAPH)
    assert not check.asks(4, GRAPH)
    assert not check.asks(4, FINGERPRINT)
    assert not check.asks(3, GRAPH)
    assert check.asks(5, FINGERPRINT)


questions = st.tuples(st.integers(0, 3), st.sampled_from(Question))


@given(st.lists(st.one_of(questions, st.tuples(questions, st.integers(0, 2))), max_size=30))
def test_only_answers_of_every_rank_to_the_newest_question_count(story):
    """Against a slow twin that keeps all answers."""
    check = GraphCheck(range(3))
    newest: tuple[int, Question] = (-1, FINGERPRINT)
    answered: set[tuple[tuple[int, Question], int]] = set()
    for happened in story:
        if isinstance(happened[1], Question):
            assert check.asks(*happened) == (happened > newest)
            newest = max(newest, happened)
            continue
        (epoch, question), rank = happened
        if newest == (epoch, question):
            answered.add((newest, rank))
        complete = check.answered(epoch, Composition(rank, rank, {rank: ()} if question is GRAPH else None))
        assert complete == (newest == (epoch, question) and {(newest, rank) for rank in range(3)} <= answered)


def test_the_graphs_that_are_remembered_do_not_pile_up():
    check = GraphCheck([0])
    for epoch in range(5000):
        check.asks(epoch, GRAPH)
        check.answered(epoch, Composition(0, epoch, {}))
        check.passed()
        assert check.is_valid
    assert len(check._valid) <= 1000
