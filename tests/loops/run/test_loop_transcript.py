"""Steps that run again after a failure are compared with their first run. So a state that was not kept is noticed."""

from __future__ import annotations

import copy
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import array_shapes, arrays, scalar_dtypes

from taskgraph.loops.run.transcript import MOST_ENTRIES, Transcript, sample

PROGRAM = Path(__file__).parents[2] / "programs" / "unseen.py"
WARNING = "differ from their first run"

values = st.recursive(
    st.none() | st.integers() | st.floats() | st.text() | arrays(scalar_dtypes(), array_shapes(min_dims=0)),
    lambda inner: st.lists(inner) | st.tuples(inner, inner) | st.dictionaries(st.text(), inner),
)
events = st.lists(st.tuples(st.sampled_from([Transcript.send, Transcript.receive]), values), max_size=5)


def play(transcript, events):
    """Return the differences that a transcript finds in events, from its boundary on."""
    transcript.rewind()
    found = [event(transcript, value) for event, value in events if transcript.is_open]
    return list(filter(None, found))


def differences(first, second):
    transcript = Transcript()
    assert not play(transcript, first)
    return play(transcript, second)


@pytest.mark.soak
@given(events, events)
def test_a_task_that_does_the_same_again_and_goes_on_has_no_difference(first, later):
    assert not differences(first, copy.deepcopy(first) + later)


def test_only_the_first_difference_counts():
    first, second = ([(Transcript.send, value)] * 3 for value in (1.0, 2.0))
    assert differences(first, second) == ["sends a different value"]


def test_another_call_is_a_difference():
    assert differences([(Transcript.send, 1)], [(Transcript.receive, 1)]) == ["makes different calls to comm"]


@pytest.mark.parametrize("received", [(1, 2), (object(), object()), ([*range(2000), 1], [*range(2000), 2])])
def test_a_task_that_may_have_received_another_value_may_send_another(received):
    first, second = ([(Transcript.receive, value), (Transcript.send, at)] for at, value in enumerate(received))
    assert not differences(first, second)


def test_a_transcript_ends_soon():
    transcript = Transcript()
    play(transcript, [(Transcript.send, 0)] * MOST_ENTRIES)
    assert not transcript.is_open


def test_variables_are_compared_where_a_failure_has_stopped_the_task_and_only_there():
    transcript = Transcript()
    transcript.step(pytest.fail)
    transcript.step(pytest.fail)
    transcript.stop_before_step(lambda: {"w": 1, "best": 2})
    transcript.rewind()
    assert transcript.step(pytest.fail) is None
    assert transcript.step(lambda: {"w": 1, "best": 3, "new": 4}) == "has a different value in best"


@pytest.mark.parametrize("shape", [(1024, 3), (5000, 5), (4096, 16)])
def test_the_checksum_of_a_long_array_depends_on_each_column_and_not_on_its_layout(shape):
    points = np.zeros(shape)
    for column in points.T:
        before = sample(points)
        column[:] = 1
        assert before != sample(points) == sample(np.asfortranarray(points))


@pytest.mark.parametrize(
    "make",
    [lambda last: dict(enumerate([0] * 200 + [last])), lambda last: np.array([None, last]), lambda n: 10**5000 + n],
)
def test_the_checksum_of_a_container_depends_on_its_last_item(make):
    assert sample(make(1)) != sample(make(2))


def test_a_checksum_calls_no_method_of_the_program():
    class Deck(list):
        __iter__ = __len__ = __repr__ = pytest.fail

    assert sample(Deck([1, 2])) == sample([1, 2])


def test_a_list_that_contains_itself_has_a_checksum():
    ring = [1]
    ring.append(ring)
    assert sample(ring) == sample(copy.deepcopy(ring))


def survive(mpirun, tmp_path, name, step=5):
    done = mpirun.run(PROGRAM, ranks=3, ulfm=True, args=[tmp_path / "died", step, name])
    assert "1 failure survived" in done.stderr, done
    return [line for line in done.stderr.splitlines() if WARNING in line]


@pytest.mark.soak
@pytest.mark.parametrize(
    ("name", "call"),
    [
        ("allreduce", "comm.allreduce(unseen())"),
        ("buffers", "comm.Allreduce(np.full(3,"),
        ("long_buffers", "comm.Allreduce(np.full(100_000,"),
        ("send", "comm.sendrecv("),
        ("gather", "comm.gather(unseen())"),
        ("halo", ".halo("),
    ],
)
def test_the_line_that_sends_another_value_after_a_death_is_named(mpirun, tmp_path, name, call):
    warnings = survive(mpirun, tmp_path, name)
    assert warnings and all("sends a different value in line" in line and call in line for line in warnings)


@pytest.mark.soak
def test_so_it_is_before_the_first_boundary(mpirun, tmp_path):
    assert survive(mpirun, tmp_path, "allreduce", step=0)


@pytest.mark.soak
def test_of_tasks_that_send_nothing_the_variable_is_named(mpirun, tmp_path):
    warnings = survive(mpirun, tmp_path, "alone")
    assert warnings and all("has a different value in total in line" in line for line in warnings)


HIDDEN_GENERATOR = """
    import ctypes, os, time
    import taskgraph as tg

    def program(comm):
        total = 0
        for step in comm.steps(12):
            time.sleep(0.03)
            total += comm.allreduce(ctypes.CDLL(None).rand(){})

    tg.run(program, tasks=3, progress="off", faults="kill rank=1 step=5")
"""


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(("more", "fails"), [("", True), (" + time.time()", False)])
def test_a_difference_ends_the_job_unless_a_clock_may_explain_it(mpirun, more, fails):
    done = mpirun.run(HIDDEN_GENERATOR.format(more), ranks=3, ulfm=True)
    assert WARNING in done.stderr and ("pass strict=False" in done.stderr) == fails, done
    assert ("1 failure survived" in done.stderr) != fails, done


@pytest.mark.soak
@pytest.mark.parametrize("name", ["any_source", "border_of_halo", "addresses"])
def test_what_no_run_defines_is_no_difference(mpirun, tmp_path, name):
    assert not survive(mpirun, tmp_path, name)
