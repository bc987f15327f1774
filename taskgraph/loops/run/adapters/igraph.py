"""igraph: make it use Python's `random` module in the thread of every task.

igraph selects `random` as its random number generator when it is imported, but only for the importing thread. Each task
runs in its own thread, so the selection has to be repeated there.
"""

from __future__ import annotations

import random
from functools import partial

from taskgraph.core.system.origin import imported
from taskgraph.loops.run.hints import hints

hints.for_new_thread.append(lambda: partial(imported("igraph.set_random_number_generator"), random))
