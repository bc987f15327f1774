"""Run a sweeper, or the process that starts the sweepers' Slurm step.

The command is ``python -P .../core/rank/sweeper/__main__.py ROLE SPEC``. Like a keeper, this program avoids importing
``taskgraph/__init__.py``, because that import would take CPU time from the ranks that are starting on the same cores.
"""

from __future__ import annotations

import signal
import sys
from pathlib import Path
from types import ModuleType


def main(role: str, spec: str) -> None:
    """Start the Slurm step with ``srun`` if `role` is ``"start"``. Otherwise, run one of the step's sweepers."""
    for ignored in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU):
        signal.signal(ignored, signal.SIG_IGN)
    package = ModuleType("taskgraph")
    package.__path__ = [str(Path(__file__).resolve().parents[3])]
    sys.modules["taskgraph"] = package
    from taskgraph.core.rank.sweeper.step import SweeperSpec, run_step

    if role == "start":
        run_step(SweeperSpec.decode(spec))
    else:
        from taskgraph.core.rank.sweeper.sweeper import Sweeper

        Sweeper(SweeperSpec.decode(spec)).run()


if __name__ == "__main__":
    main(sys.argv[1], "".join(sys.argv[2:]))
