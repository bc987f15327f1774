"""Name the ranks that keep the others waiting at the start of a job. As a program, do so for one rank that waits.

Nothing connects the ranks yet, and ``MPI_Init`` holds the GIL. So another process looks, and only at its own host.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from taskgraph.core.engine.host.start_cleanup import starting_ranks
from taskgraph.core.record.words import several
from taskgraph.core.system.launcher import detect, launchers, rank_in
from taskgraph.core.system.processes import Process, children, environment_of
from taskgraph.core.system.user_directory import shared_memory
from taskgraph.notices import say

LATE_S = 20
_AFTER_A_WHILE = 'timeout "$1" cat; [ $? = 124 ] && shift && exec "$@"'
"""Runs a command unless its input ends in time, which it also does when the rank dies."""


@contextmanager
def naming_late_ranks() -> Iterator[None]:
    """Warn if this context takes long because other ranks do not come."""
    command = [
        "/bin/sh",
        "-c",
        _AFTER_A_WHILE,
        "sh",
        str(LATE_S),
        sys.executable,
        "-P",
        "-m",
        __name__,
        str(os.getpid()),
    ]
    with ExitStack() as stack:
        with suppress(OSError):  # the job needs no shell
            stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL))
        yield


def _ranks_of(processes: Iterable[Process]) -> set[int]:
    found = set()
    for process in processes:
        with suppress(OSError):  # it has just ended
            found.add(rank_in(environment_of(process)))
    return {rank for rank in found if rank is not None}


def _warning(waiting: Process) -> str | None:
    """Return what a rank that waits has to say. The first one of each host speaks."""
    launched, above = detect(os.environ), launchers(waiting)
    if launched is None or not above:
        return None
    here, arrived = _ranks_of(children(above[0].pid)), _ranks_of(starting_ranks(shared_memory(), above[0]))
    if rank_in(os.environ) != min(arrived, default=-1):
        return None
    if late := sorted(here - arrived):
        who = f"{several('rank', late)} {'has' if len(late) == 1 else 'have'}"
    elif launched.size and len(here) < launched.size and here & {0, launched.size - 1}:
        who = f"a rank on a host other than {os.uname().nodename} has"
    else:
        return None
    return (
        f"{who} not come to tg.steps, {LATE_S} s after rank {min(arrived)}. The job is waiting, because all ranks have "
        "to run the loop. If some ranks only serve tasks, as the workers of an MPIPool do, use tg.run instead"
    )


if __name__ == "__main__" and (_rank := Process.of(int(sys.argv[1]))) and (_text := _warning(_rank)):
    say(_text)
