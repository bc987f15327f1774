"""matplotlib: the figures of pyplot are state.

Tested with 3.11.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from typing import Any

from taskgraph.adapters import declare, declare_package, imported, register_holding, within


class _Figures:
    """The window of each figure of pyplot, by the number of the figure. The current figure is the last one."""

    label = "figure"

    def take(self) -> Any:
        pyplot = imported("matplotlib._pylab_helpers.Gcf")
        return OrderedDict() if pyplot is None else pyplot.figs

    def switch_to(self, container: Any) -> None:
        if pyplot := imported("matplotlib._pylab_helpers.Gcf"):
            pyplot.figs = OrderedDict() if container is None else container

    def objects(self) -> dict[Any, object]:
        return {number: one.canvas.figure for number, one in self.take().items()}

    def restore(self, objects: Mapping[Any, Any]) -> None:
        managers = self.take()
        managers.clear()  # a figure has added itself when it was unpickled, with another number
        for number, figure in objects.items():
            managers[number] = figure.canvas.manager
            figure.canvas.manager.num = figure._number = number


# A part of a figure notes what was drawn and how often it was read, so it is never the same twice.
declare(within("matplotlib"), whole=True)

register_holding("figures of pyplot", _Figures())
declare_package("matplotlib", has_own_files=True)
