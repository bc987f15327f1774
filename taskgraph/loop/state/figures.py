"""Give each task its own figures of `matplotlib.pyplot`, as each process of an MPI program has, and keep them."""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any

NAME = "figures of pyplot"
"""The name of the figures among the variables of a loop. No other variable has it."""

Managers = OrderedDict[Any, Any]
"""The window of each figure, by the number of the figure. The current figure is the last one."""


def take() -> Managers:
    """Return the figures that pyplot has now."""
    pyplot: Any = sys.modules.get("matplotlib._pylab_helpers")
    return OrderedDict() if pyplot is None else pyplot.Gcf.figs


def switch_to(managers: Managers) -> None:
    """Let pyplot have these figures."""
    pyplot: Any = sys.modules.get("matplotlib._pylab_helpers")
    if pyplot is not None:
        pyplot.Gcf.figs = managers


def state() -> dict[str, object]:
    """Return the figures of this task as a variable, if there are any."""
    managers = take()
    return {NAME: {number: one.canvas.figure for number, one in managers.items()}} if managers else {}


def restore(figures: Mapping[Any, Any]) -> None:
    """Give the restored figures their numbers. A figure adds itself to those of pyplot when it is restored."""
    managers = take()
    managers.clear()
    for number, figure in figures.items():
        managers[number] = figure.canvas.manager
        figure.canvas.manager.num = figure._number = number


def is_whole(value: object) -> bool:
    """Return whether an object is a part of a figure. It is pickled with all that it refers to.

    It is not compared after a restart, because it notes what was drawn and how often it was read.
    """
    return type(value).__module__[:11] == "matplotlib."
