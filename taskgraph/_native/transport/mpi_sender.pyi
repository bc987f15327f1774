from collections.abc import Container
from typing import Any

from typing_extensions import disjoint_base

from taskgraph._native.channels.channel import EpochRunner, Pump
from taskgraph.ids import Generation, Rank

__pyx_capi__: dict[str, object]

@disjoint_base
class MpiSender(Pump):
    streams_copies: bool
    """Whether long copies of snapshots travel in pieces that other messages pass."""

    uncounted: int

    @property
    def sent(self) -> int: ...
    @property
    def received(self) -> int: ...
    @property
    def generation(self) -> Generation:
        """The generation of this rank. It is sent with every message. Only messages of the same one are delivered."""

    def __init__(
        self, comm: int, epoch: EpochRunner, codec: object, shares_core: bool, neighbors: Container[Rank]
    ) -> None: ...
    def send_control(self, peer: Rank, topic: int, epoch: int, data: bytes) -> int: ...
    def send_copy(self, peer: Rank, frames: list[Any]) -> int:
        """Send a copy of a snapshot. Its frames, buffers of bytes, must not change until they are sent."""

    def send_blocks(self, peer: Rank, frames: list[Any]) -> None:
        """Send blocks of a long copy, for which the receiver provides the memory. They must not change until then."""
