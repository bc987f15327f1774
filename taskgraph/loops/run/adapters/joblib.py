"""joblib: let all tasks in a process share its worker pools.

The pools are not part of any task's state, so `taskgraph.run` does not search joblib for variables to save.
"""

from __future__ import annotations

from taskgraph.loops.run.hints import hints

hints.of_process.add("joblib")
