"""Tools for testing drivers: run the ranks as threads of one process, run real MPI jobs, inject failures.

It may import `graph`, `steps_loop` and `run_loop`, and all layers below. Read `ranks.py` first.
"""

from taskgraph.testing.faults import by_seed, exit_at, kill_at, kill_host, kill_keeper, raise_at, stop_at
from taskgraph.testing.ranks import run

__all__ = ["by_seed", "exit_at", "kill_at", "kill_host", "kill_keeper", "raise_at", "run", "stop_at"]
