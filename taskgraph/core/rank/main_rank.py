"""Choose the *main rank* of a finished job, whose program gets the results, and fail the launch if it then dies.

The choice is the last step of a job, after its final checkpoint. Nobody writes tombstones any more by then, so the
ranks rely on MPI to report deaths, or over UCX on the waiters. Each rank in the line of succession waits for a message
from those before it. If they have all died, it is its own turn.

A rank stops hiding its death from the launcher before it tells the others that it is the main one. So whenever it dies,
either the next rank takes over, or the launch fails. Where nothing would notice that death, as under
``mpirun --with-ft ulfm``, another rank stays as a *witness* until the program of the main rank has ended.
"""

from __future__ import annotations

import logging
import os
import signal
import time
from array import array
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Protocol

from taskgraph.core.engine.site import Site
from taskgraph.core.engine.worker.control import NAP_S
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import LONGEST_LINE, line_of_succession
from taskgraph.core.rank.exit import BARRIER_S, fail_launch, when_done_with_job
from taskgraph.core.system.survival import survives
from taskgraph.core.system.waiter import fork as waiter
from taskgraph.ids import Rank
from taskgraph.notices import say

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm, Request

log = logging.getLogger(__name__)

_CHOSEN, _DONE = range(2)  # tags
_NO_WITNESS, _NO_RESULTS = -1, -2  # in place of the witness


class Peers(Protocol):
    """What is known of the other ranks, apart from the errors of MPI."""

    def has_died(self, rank: Rank) -> bool:
        """Return whether a rank is known to be dead."""

    def has_lease(self, rank: Rank) -> bool:
        """Return whether the host of a rank is known to be alive."""


class MainRank:
    """The part of one rank in the choice. All ranks create it together, at the start of the job.

    Attributes
    ----------
    is_main
        Whether this rank was chosen.
    is_lost
        Whether the results have died with the ranks that had them.
    has_moved
        Whether the first rank in line has died.
    answers_for_results
        Whether the program of this rank ends normally only if that of the main rank does.
    """

    def __init__(self, communicator: Intracomm, site: Site) -> None:
        self.communicator = communicator.Dup()  # the transport may keep receives open on the original
        self._site = site
        self._message = array("i", [_NO_WITNESS])
        self.is_main = self.is_lost = self.has_moved = self.answers_for_results = False

    def choose(self, decision: Decision, peers: Peers, *, has_results: bool) -> None:
        """Wait until it is clear whether this is the main rank, given the last decision of the job."""
        me = self._site.rank
        line = line_of_succession(decision, self._is_watched)
        if me not in line:
            return
        if me == line[-1] and len(decision.live) > LONGEST_LINE:  # the other ranks would not notice that all are dead
            waiter.leave_job()
        before, after = line[: line.index(me)], line[line.index(me) + 1 :]
        for rank in before:
            if self._has_heard_from(rank, peers):
                self._follow(rank)
                return
            self.has_moved = True
        self._lead([rank for rank in after if not peers.has_died(rank)], peers, has_results=has_results)
        if self.is_main and before:
            log.warning("rank %d died at the end of the job, so rank %d is now the main rank", before[0], me)

    def _is_watched(self, rank: Rank) -> bool:
        """Return whether the death of a rank after the job fails the launch, or lets the supervisor repeat it."""
        if self._site.attempt is not None:
            return self._site.machines[rank] == self._site.home
        return waiter.is_in_charge() or not survives(os.environ)

    def _has_heard_from(self, rank: Rank, peers: Peers) -> bool:
        from mpi4py import MPI

        with suppress(MPI.Exception):
            return not peers.has_died(rank) and _waited(
                self.communicator.Irecv(self._message, rank, _CHOSEN), rank, peers
            )
        return False

    def _follow(self, main: Rank) -> None:
        self.is_lost = self._message[0] == _NO_RESULTS
        if self._message[0] == self._site.rank:
            self.answers_for_results = True
            _call_when_done(lambda patience_s: self._witness(main))

    def _lead(self, others: Sequence[Rank], peers: Peers, *, has_results: bool) -> None:
        from mpi4py import MPI

        waiter.leave_job()
        self.is_main = self.answers_for_results = has_results
        self.is_lost = not has_results
        witness = _NO_RESULTS if self.is_lost else _NO_WITNESS
        for rank in others:  # those that the supervisor watches come first
            wants_witness = witness == _NO_WITNESS and not self._is_watched(self._site.rank)
            self._message[0] = rank if wants_witness else witness
            # Synchronous, or a rank that comes late would take the regular exit of this one for its death.
            with suppress(MPI.Exception):
                if _waited(self.communicator.Issend(self._message, rank, _CHOSEN), rank, peers):
                    witness = self._message[0]
        if witness >= 0:
            _call_when_done(lambda patience_s: self._release(witness, patience_s))

    def _release(self, witness: Rank, patience_s: float) -> None:
        from mpi4py import MPI

        until = time.monotonic() + patience_s
        with suppress(MPI.Exception):  # the witness has died
            request = self.communicator.Issend(self._message, witness, _DONE)
            while not request.Test() and time.monotonic() < until:
                time.sleep(NAP_S)

    def _witness(self, main: Rank) -> None:
        """Wait for the main rank, however long its program takes, as ``MPI_Finalize`` would."""
        from mpi4py import MPI

        try:
            request = self.communicator.Irecv(self._message, main, _DONE)
            while not request.Test():
                time.sleep(10 * NAP_S)
        except MPI.Exception:
            say(f"rank {main} died while holding the job's results, before its program had finished")
            fail_launch(128 + signal.SIGKILL)


def _waited(request: Request, rank: Rank, peers: Peers) -> bool:
    """Wait for a message to or from a rank, which may still write a long checkpoint. Return False if it is gone.

    MPI raises an error for a rank that has died, but not for one whose host is silent.
    """
    from mpi4py import MPI

    seen_at, status = time.monotonic(), MPI.Status()
    while not request.Test(status):
        if peers.has_lease(rank):
            seen_at = time.monotonic()
        if peers.has_died(rank) or time.monotonic() - seen_at > BARRIER_S:
            request.Cancel()
            return False
        time.sleep(NAP_S)
    return not status.Is_cancelled()  # by UCX


def _call_when_done(function: Callable[[float], None]) -> None:
    """Call a function once, when the program ends, starts its next job, or finalizes MPI."""
    from mpi4py import MPI

    pending = [function]

    def call(patience_s: float) -> None:
        if pending:
            pending.pop()(patience_s)

    when_done_with_job(call)
    # The standard lets MPI_Finalize begin by deleting the attributes of COMM_SELF, while MPI still works.
    MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=lambda *_: call(BARRIER_S)), None)
