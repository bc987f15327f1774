"""Rich: let all tasks in a process share its console.

The console is not part of any task's state, so `taskgraph.run` does not search Rich for variables to save.
"""

from __future__ import annotations

from taskgraph.loops.run.hints import hints

hints.of_process.add("rich")
