"""Choose the *main rank* of a finished job, and fail the launch if that rank dies afterwards.

The main rank is the one on which the program receives the job's results. It is chosen at the very end of a job, after
the final checkpoint. No tombstones are written by then, so the ranks rely on MPI to report deaths, or on the waiters
when running over UCX. The candidates form a *line of succession*. Each candidate waits for a message from the
candidates before it, and becomes the main rank if all of them have died.

A rank stops hiding its death from the launcher before it announces that it is the main rank. So whenever it dies,
either the next rank takes over, or the launch fails. Under some launchers, such as ``mpirun --with-ft ulfm``, nothing
would notice that death. There, another rank acts as a *witness*: it waits until the main rank's program has ended, and
fails the launch if the main rank dies first.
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

_CHOSEN, _DONE = range(2)  # message tags
_NO_WITNESS, _NO_RESULTS = -1, -2  # sent in place of the witness's rank


class Peers(Protocol):
    """Information about the other ranks that does not come from MPI's errors."""

    def has_died(self, rank: Rank) -> bool:
        """Return whether a rank is known to be dead."""

    def has_lease(self, rank: Rank) -> bool:
        """Return whether the host of a rank is known to be alive."""


class MainRank:
    """One rank's part in choosing the main rank. All ranks create this object together, when the job starts.

    Attributes
    ----------
    is_main
        Whether this rank was chosen.
    is_lost
        Whether the results are lost, because all ranks that had them have died.
    has_moved
        Whether this rank has found that the first rank in the line of succession is dead.
    answers_for_results
        Whether this is the main rank or its witness. If the program ends normally on such a rank, it has also ended
        normally on the main rank.
    """

    def __init__(self, communicator: Intracomm, site: Site) -> None:
        self.communicator = communicator.Dup()  # the transport may keep receives open on the original
        self._site = site
        self._message = array("i", [_NO_WITNESS])
        self.is_main = self.is_lost = self.has_moved = self.answers_for_results = False

    def choose(self, decision: Decision, peers: Peers, *, has_results: bool) -> None:
        """Wait until it is known whether this rank is the main rank. `decision` is the last decision of the job."""
        me = self._site.rank
        line = line_of_succession(decision, self._is_watched)
        if me not in line:
            return
        # Ranks outside the line would not notice if all candidates died. So the last candidate stops hiding its death
        # from the launcher at once.
        if me == line[-1] and len(decision.live) > LONGEST_LINE:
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
        """Return whether a death of `rank` after the job would be noticed, and fail the launch or cause a relaunch."""
        if self._site.attempt is not None:
            return self._site.machines[rank] == self._site.home
        return waiter.is_in_charge() or not survives(os.environ)

    def _has_heard_from(self, rank: Rank, peers: Peers) -> bool:
        from mpi4py import MPI

        with suppress(MPI.Exception):
            return not peers.has_died(rank) and _wait_for(
                self.communicator.Irecv(self._message, rank, _CHOSEN), rank, peers
            )
        return False

    def _follow(self, main: Rank) -> None:
        """Act on the message in which `main` has announced itself. It may appoint this rank as the witness."""
        self.is_lost = self._message[0] == _NO_RESULTS
        if self._message[0] == self._site.rank:
            self.answers_for_results = True
            _call_when_done(lambda timeout_s: self._witness(main))

    def _lead(self, others: Sequence[Rank], peers: Peers, *, has_results: bool) -> None:
        """Announce to `others` that this rank is the main rank, or that the results are lost.

        If this rank's death would go unnoticed, the first rank that receives the message becomes the witness.
        """
        from mpi4py import MPI

        waiter.leave_job()
        self.is_main = self.answers_for_results = has_results
        self.is_lost = not has_results
        witness = _NO_RESULTS if self.is_lost else _NO_WITNESS
        for rank in others:  # ranks that the supervisor watches come first, so they are preferred as the witness
            wants_witness = witness == _NO_WITNESS and not self._is_watched(self._site.rank)
            self._message[0] = rank if wants_witness else witness
            # The send is synchronous. Otherwise this rank could exit normally before a slow rank has received the
            # message, and the slow rank would mistake that exit for a death.
            with suppress(MPI.Exception):
                if _wait_for(self.communicator.Issend(self._message, rank, _CHOSEN), rank, peers):
                    witness = self._message[0]
        if witness >= 0:
            _call_when_done(lambda timeout_s: self._release(witness, timeout_s))

    def _release(self, witness: Rank, timeout_s: float) -> None:
        """Tell the witness that the main rank's program is done, and wait up to `timeout_s` for it to receive that."""
        from mpi4py import MPI

        until = time.monotonic() + timeout_s
        with suppress(MPI.Exception):  # the witness has died
            request = self.communicator.Issend(self._message, witness, _DONE)
            while not request.Test() and time.monotonic() < until:
                time.sleep(NAP_S)

    def _witness(self, main: Rank) -> None:
        """Wait until the program on `main` is done, without a timeout, like ``MPI_Finalize``. Fail if `main` dies."""
        from mpi4py import MPI

        try:
            request = self.communicator.Irecv(self._message, main, _DONE)
            while not request.Test():
                time.sleep(10 * NAP_S)
        except MPI.Exception:
            say(f"rank {main} died while holding the job's results, before its program had finished")
            fail_launch(128 + signal.SIGKILL)


def _wait_for(request: Request, rank: Rank, peers: Peers) -> bool:
    """Wait for `request`, a message to or from `rank`. Return False if that rank is gone.

    MPI raises an error for a rank that has died, but not for a rank on a host that has stopped responding, so a timeout
    is needed. The timeout runs only while the host's lease cannot be confirmed, because a live rank may still be
    writing a long checkpoint.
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
    return not status.Is_cancelled()  # UCX cancels the requests of a failed peer


def _call_when_done(function: Callable[[float], None]) -> None:
    """Call a function once, when the program ends, starts its next job, or finalizes MPI."""
    from mpi4py import MPI

    pending = [function]

    def call(timeout_s: float) -> None:
        if pending:
            pending.pop()(timeout_s)

    when_done_with_job(call)
    # The MPI standard has MPI_Finalize delete the attributes of COMM_SELF first, while MPI calls still work.
    MPI.COMM_SELF.Set_attr(MPI.Comm.Create_keyval(delete_fn=lambda *_: call(BARRIER_S)), None)
