"""Iterative SPMD programs that survive the death of processes.

`steps` protects the loop of a program as it is. `run` starts a loop program, whose main loop is over ``comm.steps``,
and which recovers in place. `Job` and `Task` are for graph programs.
"""

import atexit
import gc
import importlib
import logging
import os
import sys
from typing import TYPE_CHECKING

from taskgraph.errors import CoordinatorError, GraphError, TaskgraphError, UsageError
from taskgraph.program.garbage import while_importing as _while_importing

if TYPE_CHECKING:
    from taskgraph import adapters, testing
    from taskgraph.base_job import TaskBuilder
    from taskgraph.job import Job
    from taskgraph.loop.run.api import run
    from taskgraph.loop.run.comm.communicator import Comm
    from taskgraph.loop.state.register import Marker, register, register_global, scratch
    from taskgraph.loop.steps.api import on_commit, protect, resuming, steps
    from taskgraph.program import topology
    from taskgraph.program.channel import InboundChannel, OutboundChannel
    from taskgraph.program.context import Context
    from taskgraph.program.framework import Framework
    from taskgraph.program.task import Task
    from taskgraph.runtime.checkpoints.loading import load_checkpoint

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

_LOADED_AT_ONCE = {
    "taskgraph.base_job": ("TaskBuilder",),
    "taskgraph.job": ("Job",),
    "taskgraph.loop.adapters": (),  # it offers them
    "taskgraph.loop.state.seeds": (),  # it notes the seeds that the script gives from now on
    "taskgraph.loop.state.register": ("Marker", "register", "register_global", "scratch"),
    "taskgraph.loop.steps.api": ("on_commit", "protect", "resuming", "steps"),
    "taskgraph.program.topology": ("topology",),
    "taskgraph.program.channel": ("InboundChannel", "OutboundChannel"),
    "taskgraph.program.context": ("Context",),
    "taskgraph.program.framework": ("Framework",),
    "taskgraph.program.task": ("Task",),
    "taskgraph.runtime.checkpoints.loading": ("load_checkpoint",),
}
"""The public names of each module. These modules watch what a script does before its loop, so they cannot wait."""

_LOADED_ON_USE = {
    "taskgraph.loop.run.comm.communicator": ("Comm",),
    "taskgraph.loop.run.api": ("run",),
    "taskgraph.testing": ("testing",),
    "taskgraph.adapters": ("adapters",),
}
"""What a program with `steps` does not need. Each file costs time on each rank."""

_MODULES = ("adapters", "testing", "topology")
"""The public names that stand for a whole module."""


def _load(modules: dict[str, tuple[str, ...]]) -> None:
    with _while_importing():
        for path, names in modules.items():
            module = importlib.import_module(path)
            for name in names:
                globals().setdefault(name, module if name in _MODULES else getattr(module, name))


def _is_supervisor() -> bool:
    """Return whether this process is ``taskgraph run``, which runs no code of the user and needs no NumPy."""
    command = sys.orig_argv[-len(sys.argv) :]  # with -m, `sys.argv` does not have the name of the module yet
    return command[1:2] == ["run"] and os.path.basename(command[0]) == "taskgraph"


if not TYPE_CHECKING:  # a type checker would accept every name

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        _load(_LOADED_AT_ONCE | {path: names for path, names in _LOADED_ON_USE.items() if name in names})
        return globals()[name]

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})


if _is_supervisor():
    atexit.register(gc.freeze)  # it has nothing to finalize, so Python's last collections need not look
else:
    _load(_LOADED_AT_ONCE)

for _part in ("taskgraph.backends", "taskgraph.runtime"):
    # A program that shows messages of level INFO means its own. A keeper does not import this module, and writes all.
    logging.getLogger(_part).setLevel(logging.WARNING)
