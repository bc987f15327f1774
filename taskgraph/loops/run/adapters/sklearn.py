"""scikit-learn: give each task its own configuration, starting from the script's.

scikit-learn stores its configuration per thread. Each task runs in a new thread, which would begin with the defaults,
so the configuration is copied into that thread.
"""

from __future__ import annotations

from functools import partial

from taskgraph.core.system.origin import imported
from taskgraph.loops.run.hints import hints, option_by_keywords

hints.for_new_thread.append(lambda: partial(imported("sklearn.set_config"), **imported("sklearn.get_config")()))
hints.options["sklearn.set_config"] = option_by_keywords("get_config")
hints.of_process.add("sklearn")
