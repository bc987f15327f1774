"""How a rank leaves that hears from another that the job has ended."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.engine.worker.worker import Left
from taskgraph.core.protocol.decision import initial_decision
from taskgraph.core.protocol.ending import Ending, JobEnded
from taskgraph.core.protocol.member import Member
from taskgraph.core.protocol.messages import Leave, Send, Topic
from taskgraph.core.protocol.placement import Layout

endings = st.builds(Ending, status=st.integers(0, 255), message=st.text(), lost=st.booleans())


@given(endings)
def test_it_leaves_the_same_way_and_passes_it_on_as_it_was(ending: Ending) -> None:
    decision = initial_decision({0: "a", 1: "b", 2: "c"}, Layout(((0,), (1,), (2,))))
    member = Member(0, "a", epochs=9, every=1)
    member.adopt(decision, {0: 0}, [])
    *sent, last = member.receive(1, Topic.LEAVE, ending.encode())
    assert last == Leave(ending)
    assert sent
    for order in sent:
        assert isinstance(order, Send)
        assert Ending.decode(order.data) == ending


def test_the_end_of_a_job_in_order_is_its_status():
    assert Left(Ending(status=3)).status() == 3


@pytest.mark.parametrize("lost", [False, True])
def test_a_failure_is_told_alike_on_every_rank_whichever_way_it_hears_of_it(lost):
    failure = Ending(status=1, message="all copies of task 2 are lost", lost=lost, task=2)
    with pytest.raises(JobEnded) as ended:
        Left(failure).status()
    assert ended.value.ending == failure
