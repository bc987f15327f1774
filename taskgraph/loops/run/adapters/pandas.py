"""pandas: give each task its own options.

The options are global, so one task's ``set_option`` would otherwise affect the other tasks in its process. The rest of
pandas' internal state stays shared.
"""

from __future__ import annotations

from taskgraph.loops.run.hints import hints

hints.settings["pandas._config.config"] = lambda config: ("the options of pandas", config._global_config)
hints.of_process.add("pandas")
