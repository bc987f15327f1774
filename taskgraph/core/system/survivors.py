"""Tell MPI who has died in a job, and make the communicator of the next job from the other ranks.

The sidecars know of more deaths than MPI does: it never notices a silent host, and over UCX no death at all. Whatever
asked those ranks would wait forever.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection
from contextlib import closing, suppress
from functools import partial
from typing import TYPE_CHECKING, cast

from taskgraph.core.system import ucx
from taskgraph.core.system.mpi_files import pmix_library
from taskgraph.core.system.survival import has_ulfm, is_over_ucx
from taskgraph.core.system.waiter.pmix import PmixClient
from taskgraph.ids import Rank

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

_ARRIVED, _SURVIVORS, _CREATION = range(100, 103)  # tags. The transport may have left receives with lower ones open
_NAP_S = 0.002


class Survivors:
    """What is known of the ranks of one job outside of etcd, which ends with the job."""

    def __init__(self, communicator: Intracomm) -> None:
        from mpi4py import MPI

        self.communicator = communicator
        own, world = communicator.Get_group(), MPI.COMM_WORLD.Get_group()
        self._world_ranks = range(own.size) if own.size == world.size else own.Translate_ranks(None, world)
        own.Free()
        world.Free()

    def note_deaths(self, ranks: Collection[Rank]) -> None:
        """Have the program's own MPI calls give up on ranks that the job has declared dead. From any thread."""
        if is_over_ucx(os.environ):
            for rank in ranks:
                ucx.note_death(self._world_ranks[rank])
        elif has_ulfm(os.environ) and (library := pmix_library()) is not None:
            with suppress(OSError), closing(PmixClient(library)) as client:  # the launcher may be gone
                for rank in ranks:
                    client.tell_own_mpi_of_death(self._world_ranks[rank])

    def has_died(self, rank: Rank) -> bool:
        """Return whether a rank is known to be dead, although MPI calls that need it do not fail."""
        return is_over_ucx(os.environ) and ucx.is_dead(self._world_ranks[rank])

    def has_deaths(self) -> bool:
        """Return whether `has_died` is true of any rank."""
        return is_over_ucx(os.environ) and ucx.has_deaths() and any(map(ucx.is_dead, self._world_ranks))

    def next_communicator(self) -> Intracomm:
        """Return a communicator of the ranks that are alive. All of them have to call this, after the job."""
        if has_ulfm(os.environ):
            from mpi4py import MPI

            return cast("Intracomm", MPI.COMM_WORLD.Shrink())
        everyone = self.communicator.Get_group()
        living = everyone.Incl(self._agree())
        try:
            return self.communicator.Create_group(living, _CREATION)  # this involves only its members
        finally:
            everyone.Free()
            living.Free()

    def _agree(self) -> list[Rank]:
        """Return the living ranks, the same on each of them.

        A slower rank may still be within the job, and die there. So all report to the first that they have left it.
        From then on no waiter hides a death, and the list stays true for as long as the launch lasts.
        """
        from mpi4py import MPI

        communicator = self.communicator
        for leader in range(communicator.rank):
            if self.has_died(leader):
                continue
            with suppress(MPI.Exception):  # it has died, as its waiter is about to say
                communicator.send(list(filter(self.has_died, range(communicator.size))), leader, _ARRIVED)
            if self._wait_for(leader, partial(communicator.Iprobe, leader, _SURVIVORS)):
                living: list[Rank] = communicator.recv(None, leader, _SURVIVORS)
                self.note_deaths(set(range(communicator.size)) - set(living))
                return living
        return self._lead()

    def _lead(self) -> list[Rank]:
        from mpi4py import MPI

        communicator, arrived, status = self.communicator, set[Rank](), MPI.Status()

        def has_arrived(rank: Rank) -> bool:
            while (message := communicator.improbe(MPI.ANY_SOURCE, _ARRIVED, status)) is not None:
                arrived.add(status.source)
                self.note_deaths(message.recv())  # after a failed job, others may know of a silent host
            return rank in arrived

        later = range(communicator.rank + 1, communicator.size)
        others = [rank for rank in later if self._wait_for(rank, partial(has_arrived, rank))]
        for rank in others:
            communicator.send([communicator.rank, *others], rank, _SURVIVORS)
        return [communicator.rank, *others]

    def _wait_for(self, rank: Rank, has_answered: Callable[[], bool]) -> bool:
        """Return True once a rank has answered, or False once it is dead. Its program may take any time."""
        while not has_answered():
            if self.has_died(rank):
                return False
            time.sleep(_NAP_S)
        return True
