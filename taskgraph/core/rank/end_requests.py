"""End the job on behalf of a rank's main thread.

The first `Ending` that is written to etcd ends the job on every rank. Several ranks may try at once, and only the
winner prints its reason. The main thread asks its sidecar to do the write, and this module handles the outcomes: the
request wins, it loses, or etcd does not respond.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future, wait
from functools import partial

from taskgraph.core.engine.sidecar.sidecar import Sidecar
from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.ending import Ending, JobEnded
from taskgraph.core.rank.observer import Observer
from taskgraph.core.rank.rank_listener import RankListener
from taskgraph.core.system.once import shared_logger
from taskgraph.errors import CoordinatorError, EpochAborted
from taskgraph.ids import Generation, Rank

log = shared_logger(__name__, among_hosts=False)

END_KNOWN_S = 5.0
"""How long to wait for etcd to record the end of the job, in seconds."""


class EndRequests:
    """The requests of one rank to end the job.

    Parameters
    ----------
    abort
        Ends the job through MPI, if the end can never be written to etcd.
    must_write
        Returns True if etcd must record the job's end in the given generation before any rank exits.
    """

    def __init__(
        self,
        rank: Rank,
        sidecar: Sidecar,
        listener: RankListener,
        observer: Observer,
        *,
        abort: Callable[[int], None],
        must_write: Callable[[Generation], bool],
    ) -> None:
        self._rank = rank
        self._sidecar = sidecar
        self._listener = listener
        self._observer = observer
        self._abort = abort
        self._must_write = must_write
        self._deadline: threading.Timer | None = None

    def fail(self, ending: Ending, generation: Generation) -> None:
        """End the job with `ending`, and print it unless another failure was recorded first.

        This raises `JobEnded` once the job has ended. It returns if the request is rejected because this rank or
        `generation` is out of date, or if etcd does not respond in time.
        """
        accepted = self._sidecar.ask_end(ending, etcd_keys.must_be_current(self._rank, generation))
        try:
            if accepted.result(END_KNOWN_S):
                self._observer.failed(ending)
        except TimeoutError:  # perhaps only this rank has lost etcd, and the other ranks continue without this one
            log.warning("etcd is not responding; the job will end as soon as it responds: %s", ending.describe())
            accepted.add_done_callback(partial(report_if_first, self._observer, ending))
            return
        except CoordinatorError as unwritten:
            log.error("%s; ending the job through MPI", unwritten)
            self._observer.failed(ending)
            self._abort(ending.status)
            raise JobEnded(ending) from unwritten
        first = self._listener.ending()
        if first is not None:
            raise self.ended(first)

    def ended(self, ending: Ending) -> JobEnded:
        """Return the exception that makes the worker leave a job that has ended."""
        self.cancel_deadline()
        return JobEnded(ending, everywhere=self._sidecar.has_etcd)

    def conclude(self, generation: Generation, status: int) -> None:
        """Write the status of a finished job to etcd.

        This raises `EpochAborted` if the write is rejected, or if it times out although other ranks depend on it.
        """
        if not self._sidecar.has_etcd and (not self._must_write(generation) or self._sidecar.wiped):
            log.warning("etcd is not responding, and has no record that the job has ended; no result is lost")
            return
        answer = self._sidecar.ask_end(Ending(status=status), etcd_keys.excluded_by_decision(generation))
        wait([answer], END_KNOWN_S)
        if not answer.done() and not self._must_write(generation):  # no rank depends on this record
            log.warning("etcd did not record the end of the job within %.1f s; no result is lost", END_KNOWN_S)
        elif not answer.done() or not won(answer):
            raise EpochAborted

    def set_deadline(self, seconds: float, ending: Ending) -> None:
        """End the job with `ending` after `seconds`, even if the main thread is blocked by then.

        If a deadline is already set, this call does nothing.
        """

        def give_up() -> None:
            self._sidecar.ask_end(ending).add_done_callback(partial(report_if_first, self._observer, ending))

        if self._deadline is None:
            self._deadline = threading.Timer(seconds, give_up)
            self._deadline.daemon = True
            self._deadline.start()

    def cancel_deadline(self) -> None:
        """Undo `set_deadline`."""
        if self._deadline is not None:
            self._deadline.cancel()
            self._deadline = None


def report_if_first(observer: Observer, ending: Ending, done: Future[bool]) -> None:
    """Show `ending` to the user if the request `done` was the first to end the job."""
    if won(done):
        observer.failed(ending)


def won(done: Future[bool]) -> bool:
    """Return True if a request to end the job was the first."""
    return not done.cancelled() and done.exception() is None and done.result()
