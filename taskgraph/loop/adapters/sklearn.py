"""scikit-learn: each thread has its own options."""

from __future__ import annotations

from functools import partial

from taskgraph.loop.state.adapter import libraries, option_by_keywords
from taskgraph.loop.state.origin import imported

libraries.for_new_thread.append(lambda: partial(imported("sklearn.set_config"), **imported("sklearn.get_config")()))
libraries.options["sklearn.set_config"] = option_by_keywords("get_config")
libraries.in_place.add("sklearn")
libraries.of_process.add("sklearn")
