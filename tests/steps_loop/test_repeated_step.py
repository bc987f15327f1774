"""After a failure a job says whether the first step that runs again gives the same values."""

from __future__ import annotations

import re

import numpy as np
import pytest

from taskgraph.state.excerpts import excerpts_of
from taskgraph.steps_loop.repeated_step import NOTES, StepNotes
from tests.scripts import run, stopped_and_resumed, write
from tests.state.test_enclosed import ENV, with_library

# The only boundary after the first one is that before step 4, and the kill comes in step 6.
SELDOM = """
    from taskgraph.protocol.steps_member import StepsMember
    from taskgraph.steps_loop import api
    StepsMember.due_s = property(lambda self: 0 if api._process.session.progress.count.step == 4 else 1e9)
"""
MOMENTUM = """
    import learn
    weights = np.zeros(20)
    train = learn.trainer(weights, learn.Momentum())
    for step in tg.steps(8):
        comm.Barrier()
        step == 6 and die_once()
        train()
    say(weights[0])
"""
WITHOUT_CLOSURES = """
    from taskgraph.state import enclosed
    enclosed._has_state = lambda function: False
"""


def verdicts(done):
    assert done.status == 0, done
    return re.findall(r"taskgraph: (.*(?:run again,|be compared|may be wrong).*)", done.stderr)


def test_a_step_with_all_its_state_gives_the_same_values(tmp_path):
    done = run(with_library(tmp_path, SELDOM + MOMENTUM), env=ENV)
    assert verdicts(done) == ["step 4 has run again, and has given the same values"]


def test_the_comparison_alone_names_lost_momentum_at_once_and_in_the_last_line(tmp_path):
    done = run(with_library(tmp_path, SELDOM + WITHOUT_CLOSURES + MOMENTUM), env=ENV, strict=1)
    at_once, last = verdicts(done)
    assert at_once.startswith("NOT PROTECTED: step 4 has run again, and has given other values to weights. ")
    assert last.endswith("without the state of whatever has changed weights: the result may be wrong")


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(
    ("step", "said"),
    [
        ("total += libc.rand() * comm.rank", r"NOT PROTECTED: .* other values to total on rank 1\. "),
        (
            "began = time.time(); comm.Barrier(); total += time.time() - began",
            r".*may be measured times.*: total$",
        ),
        ("u += 1 + 1e-13 * os.path.exists('once.')", r".*the same values up to rounding \(1e-13 of what it changes\)$"),
    ],
    ids=["a hidden generator", "a timer", "rounding"],
)
def test_lost_state_is_told_from_times_and_rounding(tmp_path, step, said):
    source = f"""
    import ctypes
    libc, total, u = ctypes.CDLL(None), 0, np.zeros(20)
    for step in tg.steps(8):
        comm.Barrier()
        step == 6 and die_once()
        {step}
    say(total, u)
    """
    assert re.match(said, verdicts(run(write(tmp_path, SELDOM + source)))[0])


@pytest.mark.soak
def test_a_failure_right_after_a_snapshot_leaves_nothing_to_compare(tmp_path):
    done = run(with_library(tmp_path, MOMENTUM), ranks=1, faults="kill rank=0 step=3", env=ENV)
    assert [one.partition(":")[0] for one in verdicts(done)] == [
        "the repeated steps could not be compared with their first run"
    ]


@pytest.mark.soak
def test_a_stop_repeats_no_step_and_its_resume_says_nothing_of_it(tmp_path):
    source = "for step in tg.steps(6):\n    say(step)\n    stop_at(2, step)"
    first, second = stopped_and_resumed(write(tmp_path, source), ranks=2)
    assert ((first.stdout + second.stdout).split(), verdicts(second)) == (list("012345"), [])


def test_a_note_is_found_by_its_snapshot_until_newer_ones_replace_it_or_a_kill_cuts_it_short(tmp_path):
    notes, excerpts = StepNotes(tmp_path, 0), excerpts_of({"u": np.arange(5.0), "name": "a"})
    for snapshot in range(NOTES + 1):
        notes.write(snapshot, excerpts)
    assert [StepNotes(tmp_path, 0).read(one) for one in (0, 1, NOTES)] == [None, excerpts, excerpts]
    assert StepNotes(tmp_path, 1).read(1) is None
    for path in tmp_path.iterdir():
        path.write_bytes(path.read_bytes()[:-9])
    assert notes.read(NOTES) is None
