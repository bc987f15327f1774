"""Iterative SPMD programs that survive the death of processes.

`steps` protects the loop of a program as it is. `run` starts a loop program, whose main loop is over ``comm.steps``,
and which recovers in place. `Job` and `Task` are for graph programs.
"""

import logging

from taskgraph import testing
from taskgraph.errors import CoordinatorError, GraphError, TaskgraphError, UsageError
from taskgraph.job import Job, TaskBuilder
from taskgraph.loop.comm.communicator import Comm
from taskgraph.loop.run import run
from taskgraph.loop.standalone.api import on_commit, resuming, steps
from taskgraph.loop.state.register import register, register_global, scratch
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
    "OutboundChannel",
    "Task",
    "TaskBuilder",
    "TaskgraphError",
    "UsageError",
    "__version__",
    "load_checkpoint",
    "on_commit",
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

for _part in ("taskgraph.backends", "taskgraph.runtime"):
    # A program that shows messages of level INFO means its own. A keeper does not import this module, and writes all.
    logging.getLogger(_part).setLevel(logging.WARNING)
