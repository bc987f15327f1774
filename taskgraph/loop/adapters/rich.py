"""Rich: a progress bar may stand between a loop and its steps. The restarted function makes a new one."""

from __future__ import annotations

from taskgraph.loop.state.adapter import Adapter, adapt, libraries
from taskgraph.loop.state.kinds import AS_IT_IS

adapt(lambda cls: str(cls.__module__).startswith("rich.progress"), Adapter(AS_IT_IS))

libraries.bars.append(r"rich\.progress")
libraries.of_process.add("rich")
