"""The program of a waiter: ``python -I -S .../core/system/waiter/__main__.py RANK_PID LAUNCHER_PID STAGE PMIX``.

There is a waiter for every rank, so it has to be small. Like a keeper, it replaces the package's ``__init__`` with an
empty module, and so imports no NumPy. ``-I -S`` keeps the user's ``PYTHONPATH`` and ``sitecustomize`` out of it.
"""

import os
import sys
from types import ModuleType

if __name__ == "__main__":
    package = sys.modules["taskgraph"] = ModuleType("taskgraph")
    package.__path__ = [os.path.realpath(__file__).rsplit(os.sep, 4)[0]]
    from taskgraph.core.system.waiter.wait import wait_for_rank

    wait_for_rank(int(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), sys.argv[4])
