"""matplotlib: each task has its own figures of pyplot, options and color maps."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Mapping
from typing import Any

from taskgraph.loop.state.adapter import Adapter, adapt, libraries, within
from taskgraph.loop.state.kinds import DICT
from taskgraph.loop.state.origin import WITH_OWN_FILES, imported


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
adapt(within("matplotlib"), Adapter(is_whole=True))

libraries.holdings["figures of pyplot"] = _Figures()
libraries.settings["matplotlib"] = lambda module: ("matplotlib.rcParams", module.rcParams, DICT)
libraries.settings["matplotlib.cm"] = lambda module: ("matplotlib.colormaps", module._colormaps._cmaps, DICT)
libraries.of_process |= {"matplotlib", "mpl_toolkits"}
WITH_OWN_FILES.add("matplotlib")
