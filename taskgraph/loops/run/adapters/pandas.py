"""pandas: each task has its own options."""

from __future__ import annotations

from taskgraph.loops.run.hints import hints

hints.settings["pandas._config.config"] = lambda config: ("the options of pandas", config._global_config)
hints.of_process.add("pandas")
