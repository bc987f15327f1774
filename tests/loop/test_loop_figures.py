"""Each task has its own figures of matplotlib, and they survive a restart."""

from __future__ import annotations

import gc
import hashlib
import io

import pytest
from matplotlib import pyplot as plt

import taskgraph as tg

plt.switch_backend("agg")

STEPS = 5


def printed(figure):
    file = io.BytesIO()
    figure.savefig(file, format="png")
    return hashlib.sha256(file.getvalue()).hexdigest()


def figure_before_the_loop(comm):
    figure, (left, right) = plt.subplots(1, 2)
    (line,), image, losses = left.plot([], []), right.imshow([[0, 1]], vmax=9), []
    figure.colorbar(image)
    for step in comm.steps(STEPS):
        losses.append(comm.allreduce(step))
        line.set_data(range(len(losses)), losses)
        left.relim()
        left.autoscale_view()
        image.set_data([[step, 1]])
    return printed(figure)


def current_figure(comm):
    for step in comm.steps(STEPS):
        plt.plot([step], [comm.allreduce(step)], "k.")
    return printed(plt.gcf()), len(plt.gca().lines), plt.get_fignums()


def several_figures(comm):
    for step in comm.steps(STEPS):
        plt.figure(3)
        plt.plot([step], [comm.allreduce(step)], "k.")
        plt.figure(2 + 5 * comm.rank)
    return comm.gather(plt.get_fignums())


@pytest.mark.parametrize("program", [figure_before_the_loop, current_figure, several_figures])
def test_figures_are_kept(program):
    plt.close("all")
    found = []
    for rehearse in (0, 1):
        plt.figure(9)  # the script's own, with which each task begins
        found.append(tg.run(program, tasks=2, progress="off", rehearse=rehearse))
        plt.close("all")
    assert found[0] == found[1]


def draws_in_two_loops(comm):
    for _ in range(2):
        for step in comm.steps(4):
            plt.plot([comm.allreduce(step)])
    return len(plt.gca().lines)


# When a curve of a task ends while another task runs, matplotlib misses it among the parents of a transform.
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
