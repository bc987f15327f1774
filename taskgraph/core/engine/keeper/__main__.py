"""Start a keeper: ``python -P .../taskgraph/core/engine/keeper/__main__.py DIRECTORY``.

This script avoids the package's ``__init__``, which imports the user API and NumPy. That would take two thirds of a
keeper's startup time, on a core that the ranks are waiting for. An empty module with the same search path stands in for
the package.
"""

from __future__ import annotations

import gc
import logging
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from types import ModuleType


def main(arguments: Sequence[str]) -> int:
    """Run the keeper of the given directory, unless one is running."""
    # Batch systems send these signals to every process of a job that ends. The keeper exits only once it has
    # cleaned up after the job.
    for ignored in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU):
        signal.signal(ignored, signal.SIG_IGN)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(levelname)s %(name)s: %(message)s")
    package = ModuleType("taskgraph")
    package.__path__ = [str(Path(__file__).resolve().parents[3])]
    sys.modules["taskgraph"] = package
    from taskgraph.garbage import while_importing

    with while_importing():
        from taskgraph.core.engine.keeper.keeper import keep

    keep(arguments[0])
    gc.freeze()  # nothing needs finalizing, so skip the garbage collections at exit
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
