"""The interface of the connections between ranks that the worker uses."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any, Protocol

from taskgraph._native.channels.channel import Port, Pump
from taskgraph._native.commits.committer import Committer
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import TransportError
from taskgraph.ids import Epoch, Generation, Rank

OnControl = Callable[[Rank, int, Epoch, Any], None]
"""Called as ``on_control(source, topic, epoch, data)`` from within `pump`, `poll` and `finish_sends`."""

OnStray = Callable[[Rank, Generation], None]
"""Called as ``on_stray(source, generation)`` for a message that is dropped as old, or kept as early."""

OnLost = Callable[[Rank], None]
"""Called as ``on_lost(rank)`` when the transport itself finds that a peer has died."""

OnCopy = Callable[[Rank, list[Any]], None]
"""Called as ``on_copy(source, frames)`` for a copy of a snapshot. The frames are byte arrays that the callee owns."""

OnBlocks = Callable[[Rank], "list[Any] | None"]
"""Called as ``on_blocks(source)`` for a message of `send_blocks`. Returns a byte array to receive each frame into."""

OnBroken = Callable[[Rank, str], None]
"""Called as ``on_broken(rank, error)`` when a message has failed, and MPI does not say that the peer has died."""


def fail_on_broken_link(rank: Rank, error: str) -> None:
    """Raise `TransportError`. This is the `OnBroken` of a launch whose MPI reports deaths as such, or survives none."""
    raise TransportError(f"MPI: {error} (rank {rank})")


class Handlers(NamedTuple):
    """The callbacks for messages that are not values. `pump`, `poll`, `serve` and `finish_sends` call them."""

    on_control: OnControl
    on_copy: OnCopy
    on_stray: OnStray
    on_lost: OnLost
    on_blocks: OnBlocks = lambda source: None
    on_broken: OnBroken = fail_on_broken_link


class Transport(Protocol):
    """The connections of one rank to all others. Only one thread may use them.

    `taskgraph._native.transport.mpi_transport.MpiTransport` implements this for jobs under MPI, and
    `taskgraph.testing.loopback.LoopbackTransport` for ranks that are threads.
    """

    on_idle: Callable[[], None] | None
    """Called when a wait has lasted for about 20 ms since its start or the last call, and then reset to None."""
    uncounted: int
    """A bit for each topic of control messages that `sent` and `received` leave out."""
    urgent: Collection[int]
    """Topics of control messages that are delivered in every generation."""
    streams_copies: bool
    """Whether long copies of snapshots travel in pieces that other messages pass. That needs frequent polls."""

    @property
    def copying_ns(self) -> int:
        """How long it has taken to receive the copies of snapshots, and to handle them."""

    @property
    def moves_in_background(self) -> bool:
        """Whether transfers go on while a processor of a graph computes."""

    @property
    def is_receiving(self) -> bool:
        """Whether a long value is on its way to this rank."""

    @property
    def sent(self) -> int:
        """The number of messages that this rank has sent in this generation, or holds to send them with others."""

    @property
    def received(self) -> int:
        """The number of messages of this generation that have been delivered."""

    @property
    def awaits_sends(self) -> bool:
        """Whether the wait that calls `on_idle` is for a receiver to take this rank's messages, not for a message."""

    def peer(self, rank: Rank) -> Port:
        """Return the port to another rank, and start to receive its messages. Idempotent."""

    def listen(self, ranks: Sequence[Rank]) -> None:
        """Receive messages from these ranks too, but prepare nothing before the first one comes. For many ranks."""

    def find_senders(self) -> None:
        """Start to receive from each rank that has sent a message. The time of this call grows with the ranks."""

    def remove_peer(self, peer: Rank) -> None:
        """Stop exchanging messages with a rank that has died."""

    def send_control(self, peer: Rank, topic: int, epoch: Epoch, data: bytes) -> object:
        """Send bytes to the worker on another rank. All messages to a rank arrive in the order of the calls."""

    def send_bulk(self, peer: Rank, topic: int, frames: list[Any]) -> object:
        """Send buffers that do not change any more, without a copy. `OnControl` gets them, as a list.

        Later messages may overtake them. This may wait, and receive messages meanwhile. Raises EpochAborted.
        """

    def send_copy(self, peer: Rank, frames: list[Any]) -> object:
        """Send a copy of a snapshot. The frames are byte buffers, which must not change until they are sent."""

    def send_blocks(self, peer: Rank, frames: list[Any]) -> object:
        """Send frames into the memory that `OnBlocks` returns. They arrive before any later copy is delivered."""

    def finish_sends(self) -> None:
        """Wait until all arrays that were lent in this epoch have been sent. Raises EpochAborted."""

    def release_backlog(self) -> None:
        """Send what flow control has deferred, because the job has finished."""

    def finish_copies(self) -> None:
        """Wait until the copies that travel in pieces have been received. Raises EpochAborted."""

    def pump(self) -> int:
        """Wait until at least one message has been delivered. Raises EpochAborted."""

    def poll(self) -> int:
        """Deliver at most one message without waiting, and return the number delivered. Raises EpochAborted."""

    def drain(self) -> int:
        """Deliver all messages that have arrived, without waiting, and return their number."""

    def serve(self) -> bool:
        """Receive one message if there is one, even if the generation is over. Return True if there was one."""

    def attach_committer(self, committer: Committer) -> bool:
        """Pass control messages and copies to `committer` first. Return False if this transport does not support it."""

    def end_generation(self) -> None:
        """Leave the current generation. Its messages are dropped from now on, unless they are `urgent`."""

    def adopt(self, generation: Generation) -> None:
        """Switch to a newer generation. Nothing waits for the messages of older ones any more."""

    def deliver_early(self) -> None:
        """Deliver the messages of this generation that arrived before it was adopted."""

    def abandon(self) -> None:
        """Stop all work in the background after a failure, without waiting for another rank."""

    def close(self) -> int:
        """Cancel the open receives, and return the number of unfinished sends."""


__all__ = ["Handlers", "OnControl", "OnCopy", "OnLost", "OnStray", "Port", "Pump", "Transport"]
