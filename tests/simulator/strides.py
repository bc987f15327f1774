"""Simulated ranks that run ahead: the real `Lookahead` of a rank, with stand-ins for everything that it uses.

Where task 0 ends the job with ``shutdown``, the epochs beyond the end try to spoil that: other tasks ask for the end
with another status, or raise an error.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from taskgraph.core.engine.worker.lookahead import Lookahead
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.messages import Topic
from taskgraph.core.protocol.reasons import Reason
from tests.simulator.parts import Rank

if TYPE_CHECKING:
    from tests.simulator.world import World


class Stride:
    """The stride that a rank runs. Without a lookahead, that is one epoch.

    Attributes
    ----------
    is_over
        Whether the rank begins no further epoch of it.
    asked
        The status with which a task of the rank has asked for the end in this generation, or `NO_END`.
    entered
        The newest epoch that the rank has entered.
    """

    primaries = ()
    """The states of tasks are compared by `Checks`, and not by `Lookahead`."""

    def __init__(self, world: World, rank: Rank) -> None:
        self._world, self._rank = world, rank
        self.entered = self._asked_move_in = -1
        self.lookahead = Lookahead(rank.number, rank.member, self, self, self, self, rank.rollbacks)  # type: ignore[arg-type]

    def adopt(self, decision: Decision) -> None:
        """Enter a generation."""
        self.lookahead.adopt(decision)
        self.asked, self.entered = NO_END, -1
        self.shutdowns = self

    def begin(self, start: int) -> None:
        """Begin the stride at a boundary."""
        self._start, self._balance, self.is_over = start, 0, False

    def enters(self, epoch: int) -> bool:
        """Enter an epoch and return True, unless the job ends before it. Raises the error that was put off until it."""
        self.is_over = not self.lookahead.before_epoch(epoch)
        if not self.is_over:
            self.entered = epoch
            self._rank.host.entered = max(self._rank.host.entered, epoch)
        return not self.is_over

    def computed(self, epoch: int, asked: int, balance: int) -> None:
        """Note the end of an epoch."""
        self.asked, self._balance = max(self.asked, asked), (self._balance + balance) % 2**64
        self.lookahead.reached = epoch + 1
        self.lookahead.after_epoch()
        self.is_over = epoch + 1 >= self._rank.member.strides.after(self._start)

    def report(self) -> bool:
        """Report the stride to the member and return True, if the rank may do so."""
        world, member, reached = self._world, self._rank.member, self.lookahead.reached
        if not (member.may_finish and self.lookahead.may_finish):
            return False
        following = member.strides.after(reached)
        needs_lockstep = self._rank.number == 1 and 0 <= world.schedule.unprotected_at <= reached
        stopped_at = None if reached == member.strides.after(self._start) else reached
        vote = world.main.vote(following)
        self._rank.actions.extend(
            member.finished(
                0, self.asked, self._balance, vote, stopped_at, needs_lockstep and following < member.strides.stop
            )
        )
        return True

    # ---- the transport and the sidecar, as `Lookahead` sees them ----

    def send_control(self, peer: int, topic: Topic, epoch: int, data: bytes) -> None:
        self._world.main.send(self._rank, peer, "halt", (topic, data))

    def has_asked_move(self, generation: int) -> bool:
        return self._asked_move_in == generation

    def ask_move(self, generation: int, reason: Reason) -> None:
        sidecar = self._rank.sidecar
        assert sidecar is not None
        self._asked_move_in = generation
        self._world.log("rank %d asks for %s", self._rank.number, reason)
        self._world.stats[f"{type(reason).__name__} asked for"] += 1
        self._world.sidecars.obey(sidecar, sidecar.failover.ask_move(generation, reason))
