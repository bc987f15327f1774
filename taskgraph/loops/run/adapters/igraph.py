"""igraph: its import lets it draw from the module `random`, but only in the thread that imports it."""

from __future__ import annotations

import random
from functools import partial

from taskgraph.core.system.origin import imported
from taskgraph.loops.run.hints import hints

hints.for_new_thread.append(lambda: partial(imported("igraph.set_random_number_generator"), random))
