"""A faster `Context`, for the usual case that an epoch composes a graph that an earlier one had.

This case is handled in compiled code. All other cases are left to `taskgraph.tasks.context`, which defines the rules.
"""

from collections.abc import Callable

from taskgraph._native.channel import EpochRunner, Port
from taskgraph.ids import Epoch, TaskId
from taskgraph.tasks.context import Context
from taskgraph.tasks.task import Task

class QuickContext(Context): ...

def compose(
    runner: EpochRunner, epoch: Epoch, tasks: list[Task], contexts: list[Context], way: Callable[[TaskId], Port | None]
) -> tuple[bool, bool]: ...
