"""A trainer under `tg.protect` is stopped within an epoch, and goes on with another number of ranks."""

from __future__ import annotations

import functools
from pathlib import Path

import pytest

from tests.libraries.test_programs import need
from tests.training import CHANGES, goes_on, numbers_in, samples_in, train

# Goes before a program: each step has a boundary, and the first run gets the signal of a time limit in step 7.
STOPPING = """\
import os, signal, time
from taskgraph import trace
from taskgraph.protocol import pacing
from taskgraph.protocol import loop_stride

def stop(point, what):
    if point == "step" and what[0] >= 7 and "JOB_STOPS" in os.environ:
        if what[0] == 7:
            os.kill(os.getpid(), signal.SIGUSR1)
        time.sleep(0.7)

trace.hook, loop_stride.GROWTH, pacing.WORK_PER_COST = stop, 1, 0
"""


def text_of(library):
    need(library)
    return STOPPING + (Path(__file__).parents[1] / "programs" / f"{library}_any_ranks.py").read_text()


@pytest.fixture(scope="module")
def undisturbed_training(tmp_path_factory):
    @functools.cache
    def of(library):
        folder = tmp_path_factory.mktemp(library)
        return numbers_in(train(folder, text_of(library), ranks=1)), samples_in(folder)

    return of


@pytest.mark.parametrize(("old", "new"), CHANGES)
@pytest.mark.parametrize("library", ["transformers", "lightning"])
def test_a_trainer_ends_within_rounding_and_has_each_sample_once(tmp_path, undisturbed_training, library, old, new):
    goes_on(tmp_path, text_of(library), old=old, new=new, expected=undisturbed_training(library))
