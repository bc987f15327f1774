"""Run one rank of a job under MPI: go through the startup phases, and handle their failures.

Recovery is not possible until startup is complete. A failure during startup therefore has to end all ranks, without
leaving any of them waiting in a collective, and one rank has to print the reason before the launcher kills it.
"""

from __future__ import annotations

import itertools
import os
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING

from taskgraph._native.process.exit_guard import exit_on_demand
from taskgraph.config import Config
from taskgraph.core.definition import JobDefinition
from taskgraph.core.engine.host.start_cleanup import starting
from taskgraph.core.engine.site import StartFailed, is_cut_off, lost_ranks
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.rank.error_ending import ending_of_error
from taskgraph.core.rank.exit import done_with_job, end_all_ranks, exit_without_mpi, note_job
from taskgraph.core.rank.observer import Observer
from taskgraph.core.rank.phases import RankStart
from taskgraph.core.rank.running import run_job
from taskgraph.core.system.launcher import launchers, rank_in
from taskgraph.core.system.mpi import open_communicator
from taskgraph.core.system.mpi_files import remove_own_segments
from taskgraph.core.system.network import forced_in_rank
from taskgraph.core.system.once import sharing_warnings
from taskgraph.core.system.processes import Process, alive
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.core.system.survival import has_ulfm, survives
from taskgraph.core.system.survivors import Survivors
from taskgraph.core.system.waiter import fork as waiter
from taskgraph.errors import TransportError

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from taskgraph.core.stored.stored_run import StoredRun


_PRINT_TIMEOUT_S = 10.0
"""The longest time that the other ranks wait for the rank that prints why the job cannot start, in seconds."""

_jobs = itertools.count()
"""The number of the next job that this process starts."""

_previous_job_ranks: list[Survivors] = []
"""The ranks that ran this process's previous job, as a list of one item. Empty before the first job."""


def run_rank(definition: JobDefinition, observer: Observer, stored: StoredRun | None) -> int:
    """Run this process's rank, and return the status of the job.

    An exception in user code ends the job on every rank. If several ranks fail, only the rank whose `Ending` was
    recorded first reports its failure to `observer`.
    """
    job = next(_jobs)
    attempt = _prepare_process(definition.config, job)
    if (refusal := _refusal_of_transport()) is not None:
        if attempt is not None:
            attempt.ended(refusal)
        return _give_up(refusal, observer, is_speaker=rank_in(os.environ) == 0)

    with _abort_all_on_error(observer, attempt) as waiting, ExitStack() as until_end, ExitStack() as until_keeper:
        until_end.enter_context(sharing_warnings(job))
        until_keeper.enter_context(starting(os.environ))
        survivors = _start_mpi(definition)
        waiting.append(communicator := survivors.communicator)
        start = RankStart(definition, observer, stored, survivors)
        try:
            start.meet_ranks(attempt, job)
            start.agree_on_job(until_end)
            with start.enter_host(until_keeper), ExitStack() as on_host:
                start.prepare_for_failures()
                start.claim_name(on_host)
                start.choose_resume_point()
                start.publish_first_decision()
                start.arrange_rescue()
                return run_job(start)
        except StartFailed as error:
            return _report_failed_start(error, start, attempt)
        except Exception as error:
            if not (lost := lost_ranks(error, communicator)):
                raise
            until_keeper.close()
            return _report_lost_ranks(lost, start)
        finally:
            observer.close()


def _prepare_process(config: Config, job: int) -> SupervisedAttempt | None:
    """Do the work that must precede MPI's initialization. Return the current attempt, or None without a supervisor."""
    exit_on_demand()
    done_with_job()
    waiter.prepare_for(config)
    if config.supervised is None:
        return None
    attempt = replace(SupervisedAttempt.decode(config.supervised), job=job)
    attempt.reached()
    return attempt


def _start_mpi(definition: JobDefinition) -> Survivors:
    needs_threads = definition.calls_mpi == "from their own threads"
    among = _previous_job_ranks.pop() if _previous_job_ranks and survives(os.environ) else None
    with definition.while_meeting():
        _previous_job_ranks[:] = [Survivors(open_communicator(among=among, needs_threads=needs_threads))]
    note_job()
    return _previous_job_ranks[0]


def _report_failed_start(error: StartFailed, start: RankStart, attempt: SupervisedAttempt | None) -> int:
    ending = Ending(status=1, message=f"the job could not start: {error}", rank=error.rank)
    # A rank that is left over from a failed relaunch initializes MPI on its own, cut off from the other ranks. It must
    # not mark the attempt as ended, because the supervisor reuses the attempt's number for the next launch.
    if attempt is not None and not (attempt.number and is_cut_off()):
        attempt.ended(ending)
    if start.communicator.rank == error.rank:
        start.observer.failed(ending)

    # Under a launcher that belongs to a different MPI library, every process believes that it is the only rank. That
    # launcher may kill all processes as soon as the first one exits, so remove MPI's shared memory right away.
    if start.communicator.size == 1:
        remove_own_segments(os.environ)
    return ending.status


def _report_lost_ranks(lost: Collection[int], start: RankStart) -> int:
    remove_own_segments(os.environ)  # do not wait for the exit: the launcher may kill all ranks when one exits
    first_survivor = min(set(range(start.communicator.size)) - set(lost))
    why = f"the job could not start: MPI reports the loss of rank {', '.join(map(str, lost))}"
    return _give_up(Ending(status=1, message=why), start.observer, is_speaker=start.communicator.rank == first_survivor)


def _refusal_of_transport() -> Ending | None:
    """Return an `Ending` if ULFM is enabled together with a transport that does not support it, else None.

    With ULFM over UCX, Open MPI may crash as early as ``MPI_Comm_dup`` and leave the other ranks waiting. This check
    therefore has to precede the first MPI call. https://github.com/open-mpi/ompi/blob/v5.0.10/docs/features/ulfm.rst
    """
    forced = forced_in_rank(os.environ) if has_ulfm(os.environ) else None
    setting = forced and forced.setting
    why = (
        f"--with-ft ulfm does not work with {setting}: use 'taskgraph run' without it, which relaunches the job if a "
        "rank dies"
    )
    return None if setting is None else Ending(status=1, message=why)


def _give_up(ending: Ending, observer: Observer, *, is_speaker: bool) -> int:
    """End a job in which the ranks cannot communicate, and return its status.

    One rank (`is_speaker`) prints the reason, and the others wait for the launcher to end, up to a timeout. They wait
    because the launcher may kill all ranks as soon as one exits, possibly before the reason has been printed.
    """
    if is_speaker:
        observer.failed(ending)
    else:
        launched_by, until = launchers(Process.current()), time.monotonic() + _PRINT_TIMEOUT_S
        while all(map(alive, launched_by)) and time.monotonic() < until:
            time.sleep(0.02)
    return exit_without_mpi(ending.status)


@contextmanager
def _abort_all_on_error(observer: Observer, attempt: SupervisedAttempt | None) -> Iterator[list[Intracomm]]:
    """Abort all ranks if this one fails with an interrupt or a bug in taskgraph, since they would wait for it forever.

    Once the communicator exists, the caller appends it to the yielded list. The handler marks the job as ended, which
    keeps the supervisor from relaunching it, so the loss of another rank during startup must not reach it. A failed
    message is the exception: over UCX, that may be how a survivor first learns of a death.
    """
    waiting: list[Intracomm] = []
    try:
        yield waiting
    except BaseException as error:
        if not waiting:
            raise
        ending = ending_of_error(error, waiting[0].rank, None, None)
        if attempt is not None and not isinstance(error, TransportError):
            attempt.ended(ending)
        observer.failed(ending)
        end_all_ranks(waiting[0], ending.status)
        raise
