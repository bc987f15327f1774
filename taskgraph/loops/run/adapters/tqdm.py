"""tqdm: let all tasks in a process share its list of progress bars.

The list is not part of any task's state, so `taskgraph.run` does not search tqdm for variables to save.
"""

from __future__ import annotations

from taskgraph.loops.run.hints import hints

hints.of_process.add("tqdm")
