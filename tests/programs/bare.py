"""Run a job over real MPI without etcd: the worker, the transport and nothing else."""

from __future__ import annotations

import sys
import traceback
from functools import partial

from taskgraph.core.engine.worker.control import Control
from taskgraph.core.engine.worker.worker import Worker
from taskgraph.core.protocol import decision
from taskgraph.core.protocol.placement import assign
from taskgraph.core.snapshots.snapshot_interface import NoSnapshots
from taskgraph.core.system.mpi import open_communicator, open_transport
from taskgraph.graph.job import Job


def start(job: Job) -> int:
    """Run a job on the ranks that there are; an exception on one of them ends them all."""
    communicator = open_communicator()
    try:
        return _run(job, communicator)
    except BaseException:
        traceback.print_exc()
        sys.stderr.flush()
        communicator.Abort(1)
        raise


def _run(job: Job, communicator) -> int:
    program = job._program()
    config = program.config
    size, rank = communicator.size, communicator.rank
    word = memoryview(bytearray(8)).cast("q")
    layout = assign(config.num_tasks, ["here"] * size, config.backups or 0, config.placement)
    connect = partial(open_transport, communicator, word, config.waiting, size, range(size))
    first = decision.initial_decision(dict.fromkeys(range(size), "here"), layout)
    worker = Worker(program, rank, "here", first, connect, NoSnapshots(), Control())
    status = worker.run()
    under_way = worker.close()
    assert under_way == 0, f"{under_way} sends were never completed"
    return status
