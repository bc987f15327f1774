"""Iterative SPMD programs that survive the death of processes.

`steps` protects the loop of a program as it is. `run` starts a loop program, whose main loop is over ``comm.steps``,
and which recovers in place. `Job` and `Task` are for graph programs.
"""

import importlib
import logging
from typing import TYPE_CHECKING

from taskgraph.errors import CoordinatorError, GraphError, TaskgraphError, UsageError
from taskgraph.job import Job, TaskBuilder
from taskgraph.loop import adapters as _adapters  # noqa: F401  # it offers them
from taskgraph.loop.state import seeds as _seeds  # noqa: F401  # it notes the seeds that the script gives from now on
from taskgraph.loop.state.register import Marker, register, register_global, scratch
from taskgraph.loop.steps.api import on_commit, protect, resuming, steps
from taskgraph.program import topology
from taskgraph.program.channel import InboundChannel, OutboundChannel
from taskgraph.program.context import Context
from taskgraph.program.framework import Framework
from taskgraph.program.task import Task
from taskgraph.runtime.checkpoints.loading import load_checkpoint

if TYPE_CHECKING:
    from taskgraph import adapters, testing
    from taskgraph.loop.run.api import run
    from taskgraph.loop.run.comm.communicator import Comm

__all__ = [
    "Comm",
    "Context",
    "CoordinatorError",
    "Framework",
    "GraphError",
    "InboundChannel",
    "Job",
    "Marker",
    "OutboundChannel",
    "Task",
    "TaskBuilder",
    "TaskgraphError",
    "UsageError",
    "__version__",
    "adapters",
    "load_checkpoint",
    "on_commit",
    "protect",
    "register",
    "register_global",
    "resuming",
    "run",
    "scratch",
    "steps",
    "testing",
    "topology",
]

__version__ = "0.1.0"

_LOADED_ON_USE = {
    "Comm": "loop.run.comm.communicator",
    "run": "loop.run.api",
    "testing": "testing",
    "adapters": "adapters",
}
"""The module of each name that a program with `steps` does not need. Each file costs time on each rank."""

if not TYPE_CHECKING:  # a type checker would accept every name

    def __getattr__(name: str) -> object:
        if name not in _LOADED_ON_USE:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        module = importlib.import_module(f"{__name__}.{_LOADED_ON_USE[name]}")
        return globals().setdefault(name, module if _LOADED_ON_USE[name] == name else getattr(module, name))

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})


for _part in ("taskgraph.backends", "taskgraph.runtime"):
    # A program that shows messages of level INFO means its own. A keeper does not import this module, and writes all.
    logging.getLogger(_part).setLevel(logging.WARNING)
