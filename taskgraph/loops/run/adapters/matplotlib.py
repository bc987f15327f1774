"""matplotlib: each task has its own options and color maps."""

from __future__ import annotations

from taskgraph.loops.run.hints import hints
from taskgraph.state.kinds import DICT

hints.settings["matplotlib"] = lambda module: ("matplotlib.rcParams", module.rcParams, DICT)
hints.settings["matplotlib.cm"] = lambda module: ("matplotlib.colormaps", module._colormaps._cmaps, DICT)
hints.of_process |= {"matplotlib", "mpl_toolkits"}
