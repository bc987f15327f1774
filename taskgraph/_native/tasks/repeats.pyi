"""A faster `Context`, for the usual case that an epoch composes a graph that an earlier one had.

This case is handled in compiled code. All other cases are left to `core.tasks.context`, which defines the rules.
"""

from collections.abc import Callable

from taskgraph._native.channels.channel import EpochRunner, Port
from taskgraph.core.tasks.context import Context
from taskgraph.core.tasks.task import Task
from taskgraph.ids import Epoch, TaskId

class QuickContext(Context): ...

def compose(
    runner: EpochRunner, epoch: Epoch, tasks: list[Task], contexts: list[Context], way: Callable[[TaskId], Port | None]
) -> tuple[bool, bool]: ...
