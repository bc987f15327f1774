from collections.abc import Collection, Container

from typing_extensions import disjoint_base

from taskgraph._native.channels.channel import EpochRunner
from taskgraph._native.commits.committer import Committer
from taskgraph._native.transport.mpi_sender import MpiSender
from taskgraph.ids import Rank

@disjoint_base
class MpiReceiver(MpiSender):
    urgent: Collection[int]
    """Topics of control messages that are delivered in every generation."""

    @property
    def is_receiving(self) -> bool: ...
    def __init__(
        self,
        comm: int,
        word: memoryview,
        epoch: EpochRunner,
        codec: object,
        handlers: object,
        shares_core: bool,
        neighbors: Container[Rank],
    ) -> None: ...
    def attach_committer(self, committer: Committer) -> bool: ...
    def deliver_early(self) -> None: ...
