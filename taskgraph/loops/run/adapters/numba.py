"""numba: each task has its own number of threads, and a compiled function stands for its source."""

from __future__ import annotations

from taskgraph.loops.run.hints import hints, option
from taskgraph.state.adapter import Adapter, adapt, within

adapt(within("numba"), Adapter(source=lambda function: getattr(function, "py_func", None)))
hints.options["numba.set_num_threads"] = option("get_num_threads")
hints.of_process |= {"numba", "llvmlite"}
