"""Graphs of tasks on MPI that survive dead processes, failed hosts and time limits.

A `Job` is a graph of tasks that runs in iterations called *epochs*. In each epoch, a `Task` composes functions, its
*processors*, which pass arrays over *channels*. Each task runs on one rank, its *primary*, and *backups* on other hosts
keep copies of its state. When a rank dies, the survivors take over its tasks, and the result stays the same.

Two graphs are ready-made: `Trainer` trains a PyTorch model, and `pool` spreads function calls over all ranks.

For an existing program, `steps` protects its main loop, and `protect` a loop that a library owns. `run` starts a
program that is written like mpi4py and recovers like a graph.
"""

import atexit
import gc
import importlib
import logging
import os
import sys
from typing import TYPE_CHECKING

from taskgraph.at_import import prepare_process as _prepare_process
from taskgraph.errors import CallFailed, CoordinatorError, GraphError, TaskgraphError, UsageError
from taskgraph.garbage import while_importing as _while_importing

if TYPE_CHECKING:
    from taskgraph import adapters, testing
    from taskgraph.core.base_job import TaskBuilder
    from taskgraph.core.checkpoints.loading import load_checkpoint
    from taskgraph.core.tasks.channel import InboundChannel, OutboundChannel
    from taskgraph.core.tasks.collective import ABSENT, CollectiveChannel
    from taskgraph.core.tasks.context import Context
    from taskgraph.core.tasks.framework import Framework
    from taskgraph.core.tasks.task import Task
    from taskgraph.graph import topology
    from taskgraph.graph.job import Job
    from taskgraph.loops.run.api import run
    from taskgraph.loops.run.comm.communicator import Comm
    from taskgraph.loops.steps.api import on_commit, protect, resuming, steps
    from taskgraph.pools.api import pool
    from taskgraph.state.registry.layouts import split
    from taskgraph.state.registry.own_device import device
    from taskgraph.state.saving.register import Marker, register, register_global, scratch
    from taskgraph.training.trainer import Trainer

__all__ = [
    "ABSENT",
    "CallFailed",
    "CollectiveChannel",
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
    "Trainer",
    "UsageError",
    "__version__",
    "adapters",
    "device",
    "load_checkpoint",
    "on_commit",
    "pool",
    "protect",
    "register",
    "register_global",
    "resuming",
    "run",
    "scratch",
    "split",
    "steps",
    "testing",
    "topology",
]

__version__ = "0.1.0"

_LOADED_AT_ONCE = {
    "taskgraph.state.saving.register": ("Marker", "register", "register_global", "scratch"),
    "taskgraph.state.registry.layouts": ("split",),
    "taskgraph.state.registry.own_device": ("device",),
    "taskgraph.core.tasks.channel": ("InboundChannel", "OutboundChannel"),
    "taskgraph.core.tasks.collective": ("ABSENT", "CollectiveChannel"),
    "taskgraph.core.tasks.context": ("Context",),
    "taskgraph.core.tasks.framework": ("Framework",),
    "taskgraph.core.tasks.task": ("Task",),
}
"""The public names of each module."""

_LOADED_ON_USE = {
    "taskgraph.core.base_job": ("TaskBuilder",),
    "taskgraph.graph.job": ("Job",),
    "taskgraph.core.checkpoints.loading": ("load_checkpoint",),
    "taskgraph.graph.topology": ("topology",),
    "taskgraph.loops.steps.api": ("on_commit", "protect", "resuming", "steps"),
    "taskgraph.loops.run.comm.communicator": ("Comm",),
    "taskgraph.loops.run.api": ("run",),
    "taskgraph.training.trainer": ("Trainer",),
    "taskgraph.pools.api": ("pool",),
    "taskgraph.testing": ("testing",),
    "taskgraph.adapters": ("adapters",),
}
"""What only some kinds of program need. Each file costs time on each rank."""

_MODULES = ("adapters", "testing", "topology")
"""The public names that stand for a whole module."""


def _load(modules: dict[str, tuple[str, ...]]) -> None:
    with _while_importing():
        _prepare_process()
        for path, names in modules.items():
            module = importlib.import_module(path)
            for name in names:
                globals().setdefault(name, module if name in _MODULES else getattr(module, name))


def _is_supervisor() -> bool:
    """Return whether this process is ``taskgraph run`` or becomes it. It runs no user code, and needs no NumPy."""
    command = sys.orig_argv[-len(sys.argv) :]  # with -m, `sys.argv` does not have the name of the module yet
    name = os.path.basename(command[0]) if command else ""
    return name == "taskgraph-prterun-plan" or (name == "taskgraph" and command[1:2] == ["run"])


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

# A program that shows messages of level INFO means its own. A keeper does not import this module, and writes all.
_runtime = logging.getLogger("taskgraph.runtime")
_runtime.setLevel(logging.WARNING)
for _part in ("core", "launch"):
    logging.getLogger(f"taskgraph.{_part}").parent = _runtime  # users set one level for all of them
