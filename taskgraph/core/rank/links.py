"""Check the connections between surviving ranks over UCX.

Over UCX, MPI reports neither which ranks have died nor which can still be reached. Only the sidecars decide that a rank
is dead, so after a failed message a rank waits for their verdict. If a connection fails between two ranks that are both
alive, the launch ends as it would without ``ucx_recovery``: its work is saved, and ``taskgraph run`` relaunches it.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from taskgraph.core.engine.site import Site
from taskgraph.core.etcd.board import EtcdBoard
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.system.transport import Transport
from taskgraph.ids import Rank

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

_CHECK_EVERY_S = 0.5
"""The interval between checks, in seconds."""
_GREETING_S = 5.0
"""How long a message may take between two ranks of one machine while both poll, in seconds."""
_FIRST_TAG = 1000


class UcxLinks:
    """Monitors the UCX connections of one rank. It is a periodic task of the sidecar.

    Parameters
    ----------
    lease_s
        How long a host may be silent before its ranks are declared dead, in seconds.
    has_died
        Returns whether the sidecars have declared a rank dead.
    end_job
        Requests the end of the job. It may be called from any thread.

    Attributes
    ----------
    transport
        The rank's transport, which the caller sets after creating it.
    """

    needs_etcd = True
    transport: Transport

    def __init__(
        self,
        communicator: Intracomm,
        site: Site,
        board: EtcdBoard,
        lease_s: float,
        has_died: Callable[[Rank], bool],
        end_job: Callable[[Ending], None],
    ) -> None:
        self._communicator, self._site, self._board = communicator, site, board
        self._has_died, self._end_job = has_died, end_job
        self._timeout_s = 2 * lease_s + _GREETING_S
        self._waited_s: dict[Rank, float] = {}  # for each unreachable rank, the time spent waiting for its tombstone

    def broken(self, rank: Rank, error: str) -> None:
        """Note that a message to or from a rank has failed. The sidecar has yet to confirm its death."""
        self._waited_s[rank] = 0.0  # `error` is not kept: it has no details, and UCX prints the cause itself

    def run(self, coordinator: Coordinator, now: float) -> float:
        """End the job if an unreachable rank is not declared dead in time. Time without etcd does not count."""
        for rank in list(self._waited_s):
            waited_s = self._waited_s.pop(rank) + _CHECK_EVERY_S
            if self._has_died(rank):
                continue
            if waited_s > self._timeout_s:
                self._give_up(f"rank {self._site.rank} has lost its connection to rank {rank}, which is alive")
            else:
                self._waited_s[rank] = waited_s
        return _CHECK_EVERY_S

    def finish(self, coordinator: Coordinator) -> None:
        """Do nothing."""

    def adopt(self, decision: Decision, is_outdated: Callable[[], bool]) -> None:
        """Drop the connections to dead ranks, and test those between the survivors on a machine that has lost a rank.

        This returns when the test has succeeded, or when `is_outdated` returns True.
        """
        machines, me = self._site.machines, self._site.rank
        here = [rank for rank in range(len(machines)) if machines[rank] == machines[me]]
        for rank in set(range(len(machines))).difference(decision.live):
            self.transport.remove_peer(rank)
        living = [rank for rank in here if rank in decision.host_of]
        if 1 < len(living) < len(here) and me in living:
            at = living.index(me)
            self._test_ring(living[at - 1], living[(at + 1) % len(living)], decision, is_outdated)

    def _test_ring(self, before: Rank, after: Rank, decision: Decision, is_outdated: Callable[[], bool]) -> None:
        """Test shared memory by receiving a message from `before` and sending one to `after`, in a ring of survivors.

        In UCX's shared memory, each rank has one queue for all senders. A sender claims an entry, fills it, and marks
        it as complete. If the sender dies in between, the receiver never gets past that entry, and no error is
        reported.
        https://github.com/openucx/ucx/blob/v1.20.1/src/uct/sm/mm/base/mm_ep.c#L318

        A missing message does not prove that the queue is stuck, because the sender may be arbitrarily late. So a rank
        that has to wait records in etcd that it has sent its message, and the receiver's timeout starts only then.
        """
        from mpi4py import MPI

        tag, subject = _FIRST_TAG + decision.generation, f"greeting.{decision.generation}"
        looked_at, waited_s, has_posted, has_been_sent = time.monotonic(), 0.0, False, False
        with suppress(MPI.Exception):  # another rank has died, so another decision follows
            heard = self._communicator.Irecv(bytearray(), before, tag)
            told = self._communicator.Issend(b"", after, tag)
            while not all([heard.Test(), told.Test()]) and not is_outdated():
                if time.monotonic() < looked_at + _CHECK_EVERY_S:
                    continue
                looked_at = time.monotonic()
                if not has_posted:
                    self._board.post({f"{subject}.{self._site.rank}": b""})
                    has_posted = True
                if heard and not has_been_sent:
                    has_been_sent = bool(self._board.answers(f"{subject}.{before}"))
                    self._board.fetch([f"{subject}.{before}"])
                elif heard and (waited_s := waited_s + _CHECK_EVERY_S) == _GREETING_S:
                    self._give_up(
                        f"rank {self._site.rank} receives nothing through UCX's shared memory, since a rank died while "
                        "writing to it. UCX_MM_ERROR_HANDLING=n avoids that, at the cost of slower short messages"
                    )

    def _give_up(self, why: str) -> None:
        self._end_job(Ending(status=1, message=why, lost=True))
