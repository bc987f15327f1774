"""The figures of a script outlive its job. Those of tasks are in `corpus/figures`."""

from __future__ import annotations

import gc

import pytest
from matplotlib import pyplot as plt

import taskgraph as tg

plt.switch_backend("agg")


def draws_in_two_loops(comm):
    for _ in range(2):
        for step in comm.steps(4):
            plt.plot([comm.allreduce(step)])
    return len(plt.gca().lines)


# When a curve of a task ends while another task runs, matplotlib misses it among the parents of a transform.
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Exception ignored.*TransformNode:pytest.PytestUnraisableExceptionWarning")
def test_a_figure_of_the_script_keeps_its_window_and_can_be_closed_after_restarts():
    figure, _ = plt.subplots()
    canvas = figure.canvas
    try:
        assert tg.run(draws_in_two_loops, tasks=2, progress="off", rehearse=1) == 8
        assert figure.canvas is canvas
    finally:
        plt.close(figure)
        del figure, canvas, _
        gc.collect()
