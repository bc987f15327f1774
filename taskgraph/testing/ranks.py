"""Run a job with several ranks from a test or a debugger."""

from __future__ import annotations

import operator
import threading
from collections.abc import Callable
from types import FunctionType
from typing import TYPE_CHECKING, Any, cast, overload

from taskgraph.core.engine.site import HERE
from taskgraph.core.engine.worker.control import Control
from taskgraph.core.engine.worker.worker import Worker
from taskgraph.core.protocol.decision import initial_decision
from taskgraph.core.protocol.placement import assign, workers_among
from taskgraph.core.rank.probes.injection import refuse_in_one_process
from taskgraph.core.snapshots.snapshot_interface import NoSnapshots
from taskgraph.errors import EpochAborted, UsageError
from taskgraph.ids import Rank
from taskgraph.state.registry.adapter import load_adapters
from taskgraph.testing.functions import run_function
from taskgraph.testing.loopback import Loopback, LoopbackTransport

if TYPE_CHECKING:
    from taskgraph.graph.base_job import GraphJob


@overload
def run(job: GraphJob, ranks: int = 1) -> int: ...
@overload
def run(
    job: Callable[..., Any], ranks: int = 1, *, args: tuple[Any, ...] = (), timeout_s: float = 60.0, **options: Any
) -> Any: ...


def run(
    job: GraphJob | Callable[..., Any],
    ranks: int = 1,
    *,
    args: tuple[Any, ...] = (),
    timeout_s: float = 60.0,
    **options: Any,
) -> Any:
    """Run a job, or the function of a loop program.

    A job runs without MPI and etcd: each rank is a thread of this process. A function runs under ``mpirun``, so that
    its processes can be killed: ``run(fit, ranks=4, faults=kill_at(rank=1, epoch=100))`` kills one in step 100.

    Parameters
    ----------
    job
        A job, configured as for `Job.start`. Its tasks run concurrently in several threads, so everything that they
        share must be thread-safe. Or a function, as for `taskgraph.run`.
    ranks
        Number of ranks, at least 1.
    args, **options
        Arguments of the function, and options as for `taskgraph.run`. By default there are as many tasks as ranks.
    timeout_s
        Time limit for the function, in seconds.

    Returns
    -------
    object
        The status of the job, or the result of the function in task 0.

    Raises
    ------
    UsageError
        `ranks` is not an integer of at least 1.
    TaskgraphError
        The function has failed.
    Exception
        The first exception that user code of a job raised on any rank, unchanged.
    """
    ranks = _count(ranks)
    if isinstance(job, FunctionType):
        return run_function(job, args, ranks, timeout_s, options)
    if not hasattr(job, "_program"):
        raise UsageError(f"job={job!r} is neither a Job nor a function")
    program = cast("GraphJob", job)._program()
    refuse_in_one_process(program.config.faults)
    config = program.config
    primaries = program.place(workers_among(ranks, config.backups or 0, config.placement)).primaries
    layout = assign(config.num_tasks, [HERE] * ranks, config.backups or 0, config.placement, primaries)
    decision = initial_decision(dict.fromkeys(range(ranks), HERE), layout)
    load_adapters()  # the threads would race for them
    program.runs_in_threads()
    network = Loopback(ranks)
    results: dict[Rank, int] = {}
    errors: list[BaseException] = []

    def run_rank(rank: Rank) -> None:
        worker = Worker(
            program,
            rank,
            HERE,
            decision,
            lambda epoch, codec, handlers: LoopbackTransport(network, rank, epoch, codec, handlers),
            NoSnapshots(),
            Control(),
        )
        try:
            results[rank] = worker.run()
            worker.hand_results_over(is_main=rank == layout.primary(0))
        except EpochAborted:
            pass
        except BaseException as error:
            errors.append(error)
            network.abort()
        finally:
            worker.close()

    threads = [threading.Thread(target=run_rank, args=(rank,), name=f"rank-{rank}") for rank in range(1, ranks)]
    for thread in threads:
        thread.start()
    run_rank(0)
    for thread in threads:
        thread.join()
    program.ended()
    if errors:
        raise errors[0]
    return results[0]


def _count(ranks: object) -> int:
    try:
        number = operator.index(ranks)  # type: ignore[arg-type]  # objects that are not integers raise TypeError
    except TypeError:
        raise UsageError(f"ranks={ranks!r} is not an integer: use 1 or more") from None
    if isinstance(ranks, bool) or number < 1:
        raise UsageError(f"ranks={ranks!r} is out of bounds: use 1 or more")
    return number
