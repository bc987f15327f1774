"""igraph: its import lets it draw from the module `random`, but only in the thread that imports it."""

from __future__ import annotations

import random
from functools import partial

from taskgraph.run_loop.hints import hints
from taskgraph.system.origin import imported

hints.for_new_thread.append(lambda: partial(imported("igraph.set_random_number_generator"), random))
