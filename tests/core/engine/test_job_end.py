"""How a sidecar ends the job: once, and never because of the keys of another run."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.engine.sidecar import job_end
from taskgraph.core.engine.sidecar.job_end import EndAction, EndState, step
from taskgraph.core.protocol.ending import Ending
from taskgraph.ids import SidecarId

ENDING = Ending(status=0)
EVENTS: list[job_end.EndEvent] = [
    job_end.RunIsOurs(),
    job_end.RunIsAbsent(),
    job_end.RunIsAnothers("f00"),
    job_end.StatusSeen(ENDING),
    job_end.EndRequested(ENDING),
    job_end.SidecarFailed(ENDING),
]
RANK = SidecarId(attempt_id="abc", host="n1", rank=0)
KEEPER = SidecarId(attempt_id="abc", host="n1")

stories = st.lists(st.sampled_from(EVENTS), max_size=30)
sidecars = st.sampled_from([RANK, KEEPER])


def play(
    sidecar_id: SidecarId, story: list[job_end.EndEvent]
) -> list[tuple[EndState, job_end.EndEvent, EndAction | None, EndState]]:
    state = job_end.first_state(sidecar_id)
    scenes = []
    for event in story:
        after, action = step(state, event)
        scenes.append((state, event, action, after))
        state = after
    return scenes


@given(sidecars, stories)
def test_an_ending_is_delivered_exactly_when_the_job_becomes_over(
    sidecar_id: SidecarId, story: list[job_end.EndEvent]
) -> None:
    for before, event, action, after in play(sidecar_id, story):
        assert (action is EndAction.DELIVER) == (after is EndState.OVER and before is not EndState.OVER)
        if action is EndAction.DELIVER:
            assert isinstance(event.ending, Ending)  # type: ignore[union-attr]


@given(sidecars, stories)
def test_a_job_that_is_over_stays_over(sidecar_id: SidecarId, story: list[job_end.EndEvent]) -> None:
    assert all(after is EndState.OVER for before, *_, after in play(sidecar_id, story) if before is EndState.OVER)


@given(sidecars, stories)
def test_every_request_to_end_is_written_or_refused(sidecar_id: SidecarId, story: list[job_end.EndEvent]) -> None:
    for before, event, action, _ in play(sidecar_id, story):
        if isinstance(event, job_end.EndRequested):
            assert action is (EndAction.REFUSE if before is EndState.OVER else EndAction.WRITE_STATUS)


@given(stories)
def test_a_keeper_takes_nothing_of_another_run_for_its_own(story: list[job_end.EndEvent]) -> None:
    for before, event, action, after in play(KEEPER, story):
        if before is EndState.JOINING and not isinstance(event, job_end.RunIsOurs | job_end.SidecarFailed):
            assert after is EndState.JOINING
            assert action is not EndAction.DELIVER


@given(sidecars, stories)
def test_what_is_gone_from_etcd_ends_nothing_and_a_running_sidecar_does_without(
    sidecar_id: SidecarId, story: list[job_end.EndEvent]
) -> None:
    for before, event, action, after in play(sidecar_id, story):
        is_lost = isinstance(event, job_end.RunIsAbsent) and before is EndState.RUNNING
        assert (action is EndAction.LOSE_ETCD) == is_lost
        if isinstance(event, job_end.RunIsAbsent):
            assert after is before


def test_a_rank_whose_run_is_replaced_ends_with_a_failure_that_says_so() -> None:
    event = job_end.RunIsAnothers("f00")
    assert step(job_end.first_state(RANK), event) == (EndState.OVER, EndAction.DELIVER)
    assert event.ending.status != 0
    assert "f00" in event.ending.message


def test_an_error_of_a_sidecar_ends_the_job_with_its_traceback() -> None:
    try:
        raise ZeroDivisionError("by zero")
    except ZeroDivisionError as error:
        ending = job_end.failure(RANK, error)
    assert ending.status != 0
    assert "rank 0" in ending.message
    assert "ZeroDivisionError: by zero" in ending.message
    assert "Traceback" in ending.details
